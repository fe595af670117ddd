"""`--retry-forever`, with which a long-running command outlasts any outage."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus

import click

from cluster.commands.failures import describe
from raftkv.client import ClientError, LockLost, OutcomeUnknown, OverQuota, Unavailable

RETRY_S = 1.0
REPORT_INTERVAL_S = 60.0  # An error that persists is repeated this often.

retry_forever_option = click.option(
    "--retry-forever",
    is_flag=True,
    help="Keep retrying instead of exiting if the cluster is unavailable, a quota is exceeded or the token "
    "is invalid.",
)


class Retries:
    """Decides which errors end the main loop of a command."""

    def __init__(self, *, forever: bool) -> None:
        self.forever = forever
        self._quiet_until: dict[str, float] = {}

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Reports and suppresses an error that should be retried, and waits until the next attempt is due."""
        try:
            yield
        except ClientError as error:
            if not (self.forever and _is_temporary(error)):
                raise
            code, now = error.problem.code, time.monotonic()
            if isinstance(error, LockLost) or now >= self._quiet_until.get(code, now):
                self._quiet_until[code] = now + REPORT_INTERVAL_S
                click.echo(f"raftkv: retrying after {describe(error)}", err=True)
            time.sleep(RETRY_S * random.uniform(0.5, 1.0))


def _is_temporary(error: ClientError) -> bool:
    """Whether a retry may succeed. A rejected token counts as temporary, because its file may be about to be
    replaced. A missing permission does not."""
    is_unauthenticated = error.problem.status == HTTPStatus.UNAUTHORIZED
    return is_unauthenticated or isinstance(error, Unavailable | OutcomeUnknown | OverQuota | LockLost)
