"""`--retry-forever`, with which a long-running command outlasts any outage."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus

import click

from cluster.commands.failures import describe
from raftkv.client import ClientError, LockLost, NotARaftkv, OutcomeUnknown, OverQuota, Unavailable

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

    def outlasts(self, error: ClientError) -> bool:
        return self.forever and is_temporary(error)

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Reports and suppresses an error that should be retried, and waits until the next attempt is due."""
        try:
            yield
        except ClientError as error:
            if not self.outlasts(error):
                raise
            self.report(error)
            time.sleep(RETRY_S * random.uniform(0.5, 1.0))

    def report(self, error: ClientError) -> None:
        code, now = error.problem.code, time.monotonic()
        if isinstance(error, LockLost) or now >= self._quiet_until.get(code, now):
            self._quiet_until[code] = now + REPORT_INTERVAL_S
            click.echo(f"raftkv: retrying after {describe(error)}", err=True)


def is_temporary(error: ClientError) -> bool:
    """Whether a retry may succeed. A rejected token counts as temporary, because its file may be about to be
    replaced. A missing permission does not.

    Only a node can reject a request for good. A proxy without a healthy backend may respond with anything,
    such as 404 or a maintenance page."""
    problem = error.problem
    is_from_proxy = isinstance(error, NotARaftkv) or problem.code == f"http_{problem.status}"
    if is_from_proxy or problem.status == HTTPStatus.UNAUTHORIZED:
        return True
    return isinstance(error, Unavailable | OutcomeUnknown | OverQuota | LockLost)
