"""Tells the user why requests are being retried, and turns a failed one into a message and an exit code.

Everything goes to stderr. A message may quote a server, so its control characters are escaped.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import NoReturn

import click

from cluster.commands.exit_codes import (
    EXIT_NOT_FOUND,
    EXIT_OTHER,
    EXIT_PRECONDITION,
    EXIT_UNAVAILABLE,
    EXIT_UNKNOWN,
    EXIT_USAGE,
)
from cluster.commands.output import escaped, hint, preview
from raftkv.client import (
    BadRequest,
    ClientError,
    Compacted,
    LockHeld,
    LockLost,
    NotFound,
    OutcomeUnknown,
    OverQuota,
    PreconditionFailed,
    Unavailable,
)
from raftkv.client.responses import NO_RESPONSE, Problem, causes_of
from raftkv.client.waiting import on_retry

_EXIT_CODES: dict[type[ClientError], int] = {
    BadRequest: EXIT_USAGE,
    OverQuota: EXIT_USAGE,
    NotFound: EXIT_NOT_FOUND,
    PreconditionFailed: EXIT_PRECONDITION,
    Unavailable: EXIT_UNAVAILABLE,
    OutcomeUnknown: EXIT_UNKNOWN,
    LockHeld: EXIT_PRECONDITION,
    LockLost: EXIT_PRECONDITION,
    Compacted: EXIT_NOT_FOUND,
}

# The errors of OpenSSL and aiohttp, which a failed request quotes. The first match wins.
_ADVICE_BY_LIBRARY_ERROR = (
    (
        "certificate has expired",
        "give the node a new certificate (--tls-cert and --tls-key): the files are reloaded automatically",
    ),
    (
        "is not valid for",
        "use a name or address listed in the node's certificate, or add this one to the certificate",
    ),
    ("wrong version number", "the nodes do not use TLS: use http:// addresses"),
    (
        "certificate verify failed",
        "specify the CA that signed the node certificates with --ca-file or RAFTKV_CA_FILE",
    ),
    (
        "Server disconnected",
        "if the nodes use TLS, specify https:// addresses and --ca-file. Also check that this is the API "
        "port",
    ),
)
# A cause is an error's code, or the `cause` that narrows it down. The first match wins.
_ADVICE_BY_CAUSE = {
    NO_RESPONSE: "increase --timeout to wait longer; the operation may still be running",
    "no_quorum": (
        "start or reconnect the unreachable members; if their disks are lost, see raftkv cluster recover "
        "--help"
    ),
    "unauthenticated": "specify a valid token file with --token-file or RAFTKV_TOKEN_FILE",
    "http_401": "if a proxy needs a password, use --endpoints http(s)://USER:PASSWORD@HOST:PORT",
    "unreachable": (
        "is this the right address? Select the nodes with --endpoints, RAFTKV_ENDPOINTS or `raftkv "
        "context`, or start a local cluster with `raftkv up`"
    ),
}
# Where to look for what was not found, by the error's code.
_HINTS = {
    "key_not_found": "`raftkv kv list PREFIX` lists the keys that begin with PREFIX",
    "lease_not_found": "`raftkv lease list` lists the leases, and `raftkv lease grant DURATION` creates one",
    "token_not_found": "`raftkv token list` shows the names and ids of the tokens",
    "snapshot_missing": (
        "`raftkv snapshot list` lists the snapshots, and `raftkv snapshot create` takes one. A backup can "
        "also be restored from its log alone, which `raftkv backup drill` tests"
    ),
}
QUIET_RETRIES_S = 0.4  # an election or a full queue resolves within this time
RETRY_REPORT_GAP_S = 5.0  # after a gap this long, the quiet period starts again


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Exits with the matching code if a request fails."""
    try:
        with report_retries():
            yield
    except ClientError as error:
        fail(error)
    except UnicodeEncodeError as error:
        if error.encoding == "latin-1":  # It is the encoding of HTTP basic authentication.
            raise click.UsageError("the credentials of an endpoint must be Latin-1 text") from None
        raise click.UsageError(
            f"{error.object!r} is not UTF-8. Only keys and values can contain arbitrary bytes"
        ) from None
    except BrokenPipeError:  # the reader of our stdout has closed it, as `head` does
        # Python flushes stdout at exit, which would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(EXIT_OTHER)


@contextmanager
def report_retries() -> Iterator[None]:
    """Reports on stderr why requests are being retried, and hides the client's own log."""
    log, silence = logging.getLogger("raftkv.client"), logging.NullHandler()
    log.addHandler(silence)
    try:
        with on_retry.calling(_RetryReporter().report):
            yield
    finally:
        log.removeHandler(silence)


class _RetryReporter:
    """Reports the client's retries once they persist, and then every few seconds."""

    def __init__(self) -> None:
        self._last_retry_at = float("-inf")
        self._report_at = float("-inf")  # Retries before this time are not reported.
        self._has_advised = False  # Only the first report comes with advice.

    def report(self, problem: Problem) -> None:
        now = time.monotonic()
        is_new_outage = now > self._last_retry_at + RETRY_REPORT_GAP_S
        if is_new_outage:
            self._report_at = now + QUIET_RETRIES_S
        self._last_retry_at = now
        if now < self._report_at:
            return
        self._report_at = now + RETRY_REPORT_GAP_S
        reason = f"{problem.code}: {problem.detail}"
        click.echo(escaped(f"raftkv: still trying: {reason}"), err=True)
        if not self._has_advised:
            self._has_advised = True
            advise(reason, causes_of(problem))


def fail(error: ClientError) -> NoReturn:
    click.echo(f"raftkv: {describe(error)}", err=True)
    if error.problem.code in _HINTS:
        hint(_HINTS[error.problem.code])
    elif isinstance(error, LockHeld) and (holder := error.problem.fields.get("holder")):
        hint(f"it is held by {preview(str(holder).encode())}. `raftkv locks` also shows the waiters")
    else:
        advise(str(error), causes_of(error.problem))
    sys.exit(exit_code_of(error))


def advise(reason: str, causes: Collection[str] = ()) -> None:
    """Prints advice on stderr, if there is any for the failures that `reason` describes."""
    matches = [advice for error, advice in _ADVICE_BY_LIBRARY_ERROR if error in reason]
    matches += [advice for cause, advice in _ADVICE_BY_CAUSE.items() if cause in causes]
    if matches:
        click.echo(f"raftkv: {matches[0]}", err=True)


def exit_code_of(error: ClientError) -> int:
    return _EXIT_CODES.get(type(error), EXIT_OTHER)


def describe(error: ClientError) -> str:
    """Formats the error as one line, which says whether the write may have been applied."""
    text = str(error)
    if isinstance(error, OutcomeUnknown):
        text += " (outcome unknown: it may have been written)"
    if error.problem.request_id:
        text += f" [request {error.problem.request_id}]"
    return escaped(text)
