"""The oracle for work queues, which checks the events that `queue_clients.py` reports. PURE."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from typing import NamedTuple

from tests.model.checker import CLOCK_RATE_MAX
from tests.model.history import Violation
from tests.model.queue_clients import DELAY_S


class Event(NamedTuple):
    at: float
    client: str
    kind: str
    job: str


def check_drained(events: list[Event], dead: list[str], rolled_back: tuple[float, float]) -> None:
    """Checks the history of a queue that has only these dead letters left. A restore may have undone what was
    acknowledged within `rolled_back`."""
    since, until = rolled_back
    by_job: defaultdict[str, list[Event]] = defaultdict(list)
    for event in sorted(events):
        by_job[event.job].append(event)
    for job, own in by_job.items():
        seen = Counter(event.kind for event in own)
        durable = Counter(event.kind for event in own if not since <= event.at <= until)
        if seen["corrupt"] or (seen["rejected"] and seen["started"]):
            raise Violation("wrong job", f"nobody has added what a worker received: {own}")
        if durable["completed"] + dead.count(job) > 1:
            raise Violation("completed twice", f"{own}, and {dead.count(job)} dead letters")
        if seen["duplicated"] and (own[-1].at < since or until < own[0].at):
            raise Violation("added twice", f"a repeated put has returned another ID: {own}")
        due_at = max(
            (each.at + DELAY_S / CLOCK_RATE_MAX for each in own if each.kind == "delaying"), default=0.0
        )
        if any(each.kind == "started" and each.at < due_at for each in own):
            raise Violation("started early", f"it was delayed until {due_at:.3f}: {own}")
        if durable["added"] and job not in dead and seen["completing"] == seen["lost"]:
            raise Violation("job lost", f"no attempt can have completed it: {own}")


def check_idle(
    events: list[Event], workers: Collection[str], ready: Collection[object], since: float
) -> bool:
    """Checks that none of the workers has been waiting for as long as these jobs have been ready. Returns
    whether any has been waiting that long."""
    latest = {event.client: event for event in events if event.client in workers}
    idle = [event.client for event in latest.values() if event.kind == "waiting" and event.at <= since]
    if idle and ready:
        raise Violation(
            "idle worker", f"{idle} have been waiting, and {ready} have been ready, since {since:.3f}"
        )
    return bool(idle)
