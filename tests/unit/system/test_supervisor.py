"""No background job ends unnoticed."""

from __future__ import annotations

import asyncio
import logging

import pytest

from raftkv.system import supervisor as module
from raftkv.system.supervisor import BACKOFF_S_MAX, LASTING_S, Supervisor
from tests.support.waiting import until


class Job:
    """Plays its outcomes, one for each step, in virtual time. Afterwards it is finished."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *outcomes: float | Exception) -> None:
        self.supervisor = Supervisor()
        self.pauses: list[float] = []
        self.lasting: list[dict[str, str]] = []  # after each step
        self.finished = asyncio.Event()
        self._outcomes = list(outcomes)
        monkeypatch.setattr(module, "monotonic", lambda: sum(self.pauses))
        monkeypatch.setattr(asyncio, "sleep", self._sleep)

    async def _sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.lasting.append(self.supervisor.lasting_failures())

    async def _step(self) -> float | None:
        if not self._outcomes:
            self.finished.set()
            return None
        outcome = self._outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def run(self) -> None:
        self.supervisor.repeat("job", self._step)
        await self.finished.wait()
        await self.supervisor.stop()


async def test_a_failed_step_is_retried_with_a_backoff_that_success_resets(monkeypatch):
    job = Job(monkeypatch, 7, *[OSError()] * 8, 7, OSError())
    await job.run()
    assert job.pauses == [7, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, BACKOFF_S_MAX, BACKOFF_S_MAX, 7, 0.1]


async def test_a_failure_is_lasting_only_after_a_while_and_until_the_job_recovers(monkeypatch):
    job = Job(monkeypatch, *[OSError("no such disk")] * 6, 1)
    await job.run()
    assert sum(job.pauses[:4]) < LASTING_S <= sum(job.pauses[:5])
    assert job.lasting == [{}] * 5 + [{"job": "OSError: no such disk"}, {}]


async def test_each_kind_of_error_is_logged_once_with_its_traceback(monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    await Job(monkeypatch, OSError("a"), OSError("b"), KeyError("c"), 1).run()
    assert [(record.getMessage(), bool(record.exc_info)) for record in caplog.records] == [
        ("job_failed job=job error=a", True),
        ("job_failed job=job error='c'", True),
        ("job_recovered job=job", False),
    ]


async def test_stop_ends_running_jobs_and_starts_no_more():
    supervisor, events = Supervisor(), []

    async def hang() -> None:
        events.append("began")
        try:
            await asyncio.Event().wait()
        finally:
            events.append("ended")

    supervisor.repeat("first", hang)
    await until(lambda: events)
    await supervisor.stop()
    supervisor.repeat("late", hang)
    assert events == ["began", "ended"]
    assert asyncio.all_tasks() == {asyncio.current_task()}
