"""Connects a command to a cluster, and turns a failed request into a message and an exit code.

Most commands need only `@with_client`. One that builds its own client, such as an asynchronous one, combines
the three parts itself: `@connection_options`, `client_settings` and `exit_on_error`.

The options depend on each other. `--context` names a stored cluster, which supplies the variables that the
other options default to. The TLS files decide whether an endpoint without a scheme gets https. So the
callbacks leave their results in one record, `_Given`, where later options and `client_settings` find them.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import wraps
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import click
from click.core import ParameterSource

from cluster.commands.duration import Duration
from cluster.commands.exit_codes import (
    EXIT_NOT_FOUND,
    EXIT_OTHER,
    EXIT_PRECONDITION,
    EXIT_UNAVAILABLE,
    EXIT_UNKNOWN,
    EXIT_USAGE,
)
from cluster.commands.output import escaped
from raftkv.client import (
    BadRequest,
    ClientError,
    Compacted,
    LockHeld,
    LockLost,
    NotFound,
    OutcomeUnknown,
    PreconditionFailed,
    SyncClient,
    Unavailable,
    parse_endpoints,
    tls_context,
)
from raftkv.client.environment import DEFAULT_HOSTS, in_context, token_of
from raftkv.errors import ConfigError

_EXIT_CODES: dict[type[ClientError], int] = {
    BadRequest: EXIT_USAGE,
    NotFound: EXIT_NOT_FOUND,
    PreconditionFailed: EXIT_PRECONDITION,
    Unavailable: EXIT_UNAVAILABLE,
    OutcomeUnknown: EXIT_UNKNOWN,
    LockHeld: EXIT_PRECONDITION,
    LockLost: EXIT_PRECONDITION,
    Compacted: EXIT_NOT_FOUND,
}

# Advice for a failure, by a substring of its message. The first match wins.
_ADVICE = (
    (
        "certificate has expired",
        "give the node a new certificate (--tls-cert and --tls-key): it reloads the files by itself",
    ),
    ("is not valid for", "use a name or address that the node's certificate has, or add this one to it"),
    ("wrong version number", "the nodes have no TLS: give http:// addresses"),
    ("certificate verify failed", "--ca-file or RAFTKV_CA_FILE names the CA of the nodes' certificates"),
    ("Server disconnected", "if the nodes use TLS, give https:// addresses and --ca-file"),
    (
        "no response before the deadline",
        "a longer --timeout waits longer; the operation may still be running",
    ),
    ("unauthenticated", "--token-file or RAFTKV_TOKEN_FILE names the file with your token"),
    (
        "NO QUORUM",
        "start or reconnect the silent members; if their disks are lost, see raftkv cluster recover --help",
    ),
    (
        "unreachable",
        "is this the right address? --endpoints, RAFTKV_ENDPOINTS or `raftkv context` names the nodes; "
        "`raftkv up` starts some on this machine",
    ),
)
QUIET_RETRIES_S = 0.4  # an election or a full queue resolves within this time
RETRY_REPORT_GAP_S = 5.0  # after a gap this long, the quiet period starts again

# All options share it, because each new `click.Path` searches the disk for a translation of its name.
_FILE = click.Path(dir_okay=False, path_type=Path)

_Command = TypeVar("_Command", bound=Callable[..., Any])


@dataclass(slots=True)
class _Given:
    """What the options of the running command have said so far."""

    variables: Mapping[str, str]  # the environment, with the chosen context applied
    endpoints: str | None = None  # the text of `--endpoints`
    tls_files: dict[str, Path] = field(default_factory=dict)  # by the name of their option
    token_file: Path | None = None


def _given(ctx: click.Context) -> _Given:
    given: _Given = ctx.meta.setdefault(__name__, _Given(os.environ))
    return given


class _Setting(click.Option):
    """An option whose variable may come from a context."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        assert isinstance(self.envvar, str)
        return _given(ctx).variables.get(self.envvar) or None


class _ContextOption(click.Option):
    """`--context`. Its callback needs the raw value of `--endpoints`, which click processes only later."""

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        _given(ctx).endpoints = opts.get("endpoints")
        return super().handle_parse_result(ctx, opts, args)


def connection_options(command: _Command) -> _Command:
    """Adds `--endpoints` and `--timeout`, passed as `endpoints` and `timeout_s`, and `security_options`."""
    command = security_options(command)
    command = click.option(
        "--timeout",
        "timeout_s",
        type=Duration(0, 100, min_open=True),
        default=15.0,
        show_default=True,
        metavar="DURATION",
        help="Keep retrying for at most this long.",
    )(command)
    return endpoints_option(
        default=DEFAULT_HOSTS,
        help="Nodes to connect to. [default: http://127.0.0.1:8400, :8410 and :8420; https with --ca-file]",
    )(command)


def timeout_was_given() -> bool:
    """Whether the user has passed `--timeout` to the running command."""
    return click.get_current_context().get_parameter_source("timeout_s") is not ParameterSource.DEFAULT


def endpoints_option(*, help: str, default: str | None = None) -> Callable[[_Command], _Command]:
    return click.option(
        "--endpoints",
        cls=_Setting,
        envvar="RAFTKV_ENDPOINTS",
        show_envvar=True,
        callback=_parse_endpoints_option,
        default=default,
        metavar="URL[,URL…]",
        help=help,
    )


def security_options(command: _Command) -> _Command:
    """Adds `--context`, `--ca-file`, `--cert-file`, `--key-file` and `--token-file`. They are read with
    `client_settings`, not passed to the command."""
    files = (
        ("--ca-file", _store_tls_file, "Trust certificates of this CA. [default: the system's CAs]"),
        ("--cert-file", _store_tls_file, "Your client certificate, if the nodes require one."),
        ("--key-file", _store_tls_file, "Its private key. [default: in --cert-file]"),
        ("--token-file", _store_token_file, "File with your token. RAFTKV_TOKEN can hold the token itself."),
    )
    for flag, callback, help in reversed(files):
        command = click.option(
            flag,
            cls=_Setting,
            envvar="RAFTKV_" + flag.removeprefix("--").replace("-", "_").upper(),
            show_envvar=True,
            type=_FILE,
            callback=callback,
            expose_value=False,
            is_eager=True,  # before --endpoints, whose scheme depends on them
            metavar="FILE",
            help=help,
        )(command)
    return click.option(  # the first eager option, because the others read its variables
        "--context",
        cls=_ContextOption,
        envvar="RAFTKV_CONTEXT",
        show_envvar=True,
        callback=_apply_context,
        expose_value=False,
        is_eager=True,
        metavar="NAME",
        help="Cluster to use, from `raftkv context list`.",
    )(command)


def _apply_context(ctx: click.Context, option: click.Parameter, name: str | None) -> None:
    """Treats `--endpoints` like RAFTKV_ENDPOINTS, so that the current context's token isn't sent there."""
    overrides = {"RAFTKV_CONTEXT": name, "RAFTKV_ENDPOINTS": _given(ctx).endpoints}
    given = {variable: text for variable, text in overrides.items() if text}
    try:
        _given(ctx).variables = in_context({**os.environ, **given})
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _parse_endpoints_option(
    ctx: click.Context, option: click.Parameter, value: str | None
) -> tuple[str, ...] | None:
    if value is None:
        return None
    try:
        return parse_endpoints(value, "https" if _given(ctx).tls_files else "http")
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _store_tls_file(ctx: click.Context, option: click.Parameter, value: Path | None) -> None:
    if value is not None:
        _given(ctx).tls_files[str(option.name)] = value


def _store_token_file(ctx: click.Context, option: click.Parameter, value: Path | None) -> None:
    _given(ctx).token_file = value


def with_client(command: Callable[..., None]) -> Callable[..., None]:
    """Adds `connection_options`, and passes the command a `client`. Exits if a request fails."""

    @wraps(command)
    def run(*args: Any, endpoints: tuple[str, ...], timeout_s: float, **options: Any) -> None:
        settings = client_settings()
        with exit_on_error(), SyncClient(endpoints, timeout_s=timeout_s, **settings) as client:
            command(*args, client=client, **options)

    return connection_options(run)


def client_settings() -> dict[str, Any]:
    """Returns a client's `tls` and `token` from the running command's options. Raises UsageError."""
    ctx = click.get_current_context(silent=True)
    given = _Given(os.environ) if ctx is None else _given(ctx)
    files = given.tls_files
    try:
        # No option takes the token itself, because other users can read a command line.
        token = token_of(given.variables, given.token_file)
        settings: dict[str, Any] = {} if token is None else {"token": token}
        if files:
            tls = tls_context(files.get("ca_file"), files.get("cert_file"), files.get("key_file"))
            settings["tls"] = tls
    except (ConfigError, ValueError) as error:
        raise click.UsageError(str(error)) from None
    return settings


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Exits with the matching code if a request fails."""
    try:
        with report_retries():
            yield
    except ClientError as error:
        fail(error)
    except UnicodeEncodeError as error:
        raise click.UsageError(
            f"{error.object!r} is not UTF-8. Only keys and values can be any bytes"
        ) from None
    except BrokenPipeError:  # the reader of our stdout has closed it, as `head` does
        # Python flushes stdout at exit, which would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(EXIT_OTHER)


@contextmanager
def report_retries() -> Iterator[None]:
    """Reports on stderr why requests are being retried."""
    log, retries = logging.getLogger("raftkv.client"), _RetryReporter()
    log.addHandler(retries)
    log.setLevel(logging.DEBUG)
    try:
        yield
    finally:
        log.removeHandler(retries)


class _RetryReporter(logging.Handler):
    """Reports the client's retries once they persist, and then every few seconds."""

    def __init__(self) -> None:
        super().__init__()
        self._last_retry_at = float("-inf")
        self._report_at = float("-inf")  # Retries before this time are not reported.
        self._has_advised = False  # Only the first report comes with advice.

    def emit(self, record: logging.LogRecord) -> None:
        """The client logs each retry with two arguments: the error's code and its reason."""
        if not str(record.msg).startswith("retry "):
            return
        now = time.monotonic()
        is_new_outage = now > self._last_retry_at + RETRY_REPORT_GAP_S
        if is_new_outage:
            self._report_at = now + QUIET_RETRIES_S
        self._last_retry_at = now
        if now < self._report_at or not isinstance(record.args, tuple):
            return
        self._report_at = now + RETRY_REPORT_GAP_S
        reason = "{}: {}".format(*record.args)
        click.echo(escaped(f"raftkv: still trying: {reason}"), err=True)
        if not self._has_advised:
            self._has_advised = True
            advise(reason)


def fail(error: ClientError) -> NoReturn:
    click.echo(f"raftkv: {describe(error)}", err=True)
    advise(str(error))
    sys.exit(exit_code_of(error))


def advise(reason: str) -> None:
    """Prints advice on stderr if the failure has a known cause."""
    advice = next((advice for symptom, advice in _ADVICE if symptom in reason), None)
    if advice is not None:
        click.echo(f"raftkv: {advice}", err=True)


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
