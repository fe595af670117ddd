"""The oracle for work queues, which checks the events that `queue_clients.py` reports. PURE."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection
from typing import NamedTuple

from tests.model.checker import CLOCK_RATE_MAX
from tests.model.history import Violation
from tests.model.queue_clients import DELAY_S, LOOP_TTL_S


class Event(NamedTuple):
    at: float
    client: str
    kind: str
    job: str
    token: int = 0  # the fencing token of the attempt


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


def check_finished(events: list[Event], dead: list[str], rolled_back: tuple[float, float]) -> Counter[str]:
    """Checks that a job that has succeeded under `Queue.work` runs again, or becomes a dead letter, only for
    a reason that docs/reference/work-queues.md gives. An outage or a slow log handler is none. Returns how
    often each reason applied. Only `work` reports `completing` with a token."""
    faults = [event for event in events if event.kind in ("killed", "paused")]
    by_job: defaultdict[str, list[Event]] = defaultdict(list)
    for event in sorted(events):
        by_job[event.job].append(event)
    reasons: Counter[str] = Counter()
    for job, own in by_job.items():
        for finished in (event for event in own if event.kind == "completing" and event.token):
            attempt = [each for each in own if (each.client, each.token) == (finished.client, finished.token)]
            starts = (each for each in own if each.kind == "started" and each.token > finished.token)
            again_at = next((each.at for each in starts if each.at > attempt[0].at), math.inf)
            if again_at < math.inf or job in dead:
                reason = _reason_to_repeat(attempt, again_at, faults, rolled_back)
                if reason is None:
                    raise Violation("finished job repeated", f"after token {finished.token}: {own}")
                reasons[f"repeated because {reason}"] += 1
    return reasons


def _reason_to_repeat(
    attempt: list[Event], again_at: float, faults: list[Event], rolled_back: tuple[float, float]
) -> str | None:
    first, last, (since, until) = attempt[0], attempt[-1], rolled_back
    has_ended = last.kind != "completing"
    if first.at <= until and since <= (last.at if has_ended else again_at):
        return "restored"
    if last.kind == "completed":
        return None
    if last.kind == "stopped":
        return "stopped"
    for fault in faults:
        if fault.client == first.client and fault.at < again_at:
            if fault.kind == "killed" and not has_ended:
                return "killed"
            # A pause is reported when it begins, and lasts up to two TTLs. The claim precedes the start.
            overlaps = first.at - 2 * LOOP_TTL_S <= fault.at and (not has_ended or fault.at < last.at)
            if fault.kind == "paused" and overlaps:
                return "paused"
    return None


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
