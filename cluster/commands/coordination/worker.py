"""What `raftkv queue work` adds to the client's worker: its handler, when it stops, and what it outlasts.

Signal handlers and `handle` run on the main thread. The client's thread calls the methods of `StopEvent` and
`RetryRule`, while the main thread waits for the next job.
"""

from __future__ import annotations

import signal
import time
from types import FrameType

import click

from cluster.commands.coordination.drain import Drain
from cluster.commands.coordination.supervisor import CommandNotStarted, CommandSupervisor
from cluster.commands.coordination.user_command import exit_on_signal
from cluster.commands.output import escaped
from cluster.commands.retrying import Retries
from cluster.commands.wording import warn
from raftkv.client import ClientError, Job, LockLost
from raftkv.client.coordination import KEY_DELETED
from raftkv.client.queue_attempt import ClaimEnded, JobAttempt, JobNotStarted
from raftkv.client.retry import cause_of

# For how many times --timeout the result of a job is retried, by a worker that must exit if an outage lasts.
RECORD_TIMEOUTS = 10


class CommandFailed(Exception):
    """The worker's command did not exit with 0."""


class CommandWorker:
    """Runs the command for up to `count` attempts. It is the `StopEvent` and `RetryRule` of a `Worker`."""

    may_wait = True  # A claim that doesn't wait would give up on an outage long before --timeout.

    def __init__(
        self,
        supervisor: CommandSupervisor,
        drain: Drain,
        retries: Retries,
        count: int | None,
        timeout_s: float,
    ) -> None:
        self._supervisor = supervisor
        self._drain = drain
        self._retries = retries
        self._count = count
        self._timeout_s = timeout_s
        self._started = 0
        self._record_until = 0.0
        self._is_completing = False  # whether the command has succeeded, and the job is not completed yet
        self._signals: list[int] = []  # These have arrived while no command was running.

    def handle(self, job: Job) -> None:
        """Raises CommandFailed unless the command succeeds."""
        self._started += 1
        try:
            _run(self._supervisor, job)
        finally:
            self._record_until = time.monotonic() + RECORD_TIMEOUTS * self._timeout_s
        self._is_completing = True

    def report_failure(self, attempt: JobAttempt, error: BaseException) -> None:
        if not isinstance(error, CommandFailed | LockLost):
            raise error
        claim = attempt.claim
        click.echo(escaped(f"raftkv: attempt {claim.attempt} at {claim.keys.job} failed: {error}"), err=True)

    def on_signal(self, number: int, _: FrameType | None) -> None:
        """A finished job gets the rest of its try at the completion, unless there is a second signal."""
        if not self._drain.begin_on(number):
            self._signals.append(number)  # This is first, so that no job starts if the completion ends now.
            if not self._is_completing or len(self._signals) > 1:
                _exit_for(self._signals[-1:])

    def exit_if_signaled(self) -> None:
        _exit_for(self._signals or self._supervisor.signals)

    def is_set(self) -> bool:
        return self._started == self._count or self._drain.is_set() or self._is_signaled

    def retries_claim(self, error: ClientError) -> bool:
        if outlasts := self._retries.outlasts(error):
            self._retries.report(error)
        return outlasts

    def note_claim(self) -> None:
        pass

    def retries_outcome(self, error: ClientError) -> bool:
        is_endless = self._retries.forever and not self._drain.is_set()
        has_time = is_endless or time.monotonic() < self._record_until
        if not has_time or self._is_signaled or self._drain.is_overdue():
            return False
        if is_worthwhile := cause_of(error) == "outage" or self._retries.outlasts(error):
            self._retries.report(error)
        return is_worthwhile

    def note_end(self, attempt: JobAttempt, error: ClientError | None) -> None:
        self._is_completing = False
        if isinstance(error, ClaimEnded):
            warn(escaped(f"the result of {attempt.claim.keys.job} is unconfirmed: {error.problem.detail}"))
        elif error is None or not attempt.has_succeeded or self._signals:
            pass  # A job's own error matters more than a failure to record it, and so does a signal.
        elif isinstance(error, LockLost):
            self.report_failure(attempt, error)
        elif self._drain.is_set() or not self.retries_claim(error):
            raise error  # No claim follows, so a result that was not recorded is an error.

    @property
    def _is_signaled(self) -> bool:
        return bool(self._signals or self._supervisor.signals)


def _run(supervisor: CommandSupervisor, job: Job) -> None:
    if "\0" in str(job.id):
        raise CommandFailed("its name contains a NUL character, which no environment variable can hold")
    variables = {"RAFTKV_JOB_ID": str(job.id), "RAFTKV_JOB_ATTEMPT": str(job.attempt)}
    variables |= {"RAFTKV_JOB_LOCK": job.name, "RAFTKV_JOB_TOKEN": str(job.token)}
    try:
        code = supervisor.run(job, variables, job.value)
    except CommandNotStarted as error:
        raise JobNotStarted(error.message) from None
    # A script with a trap can exit with 0 although the signal has killed its work.
    # Exiting inside the handler requeues the job without a backoff.
    if supervisor.was_interrupted:
        _exit_for(supervisor.signals)
    if code == 0:
        return
    if code is None:
        raise CommandFailed(f"the job was lost: {job.cause or KEY_DELETED}")
    raise CommandFailed(f"exit code {code}" if code > 0 else f"killed by signal {-code}")


def _exit_for(signals: list[int]) -> None:
    if signal.SIGINT in signals:
        raise KeyboardInterrupt
    if signals:
        exit_on_signal(signals[0], None)
