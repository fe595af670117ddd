"""How the jobs of a queue are stored in keys. PURE.

    NAME/last                     the number of the newest job
    NAME/jobs/000000000057        the job
    NAME/taken/000000000057       the claim: no worker takes the job while this key exists
    NAME/fence/000000000057/ID    a lock on the same lease, which fences the worker's writes
    NAME/attempts/000000000057    how often the job has been handed out
    NAME/errors/000000000057      why its last attempt failed
    NAME/dead/000000000057        the job, once it has used up its attempts

A worker's claim is attached to its lease. After a failure the claim stays, with the backoff as its TTL. So
the cluster measures the delay, and no worker's clock matters. Workers of older releases know fewer of
the keys, but respect all claims.

The *number* in a key is the job's id, padded with zeros so that the keys sort oldest first.
"""

from __future__ import annotations

import base64
from typing import Final, Literal

from raftkv.client.encoding import Json
from raftkv.client.responses import Item

BACKING_OFF: Final = b"backoff"  # the value of a claim that no worker holds

JobState = Literal["ready", "running", "delayed", "dead"]


class JobKeys:
    """The keys of the job with this number. They need not exist."""

    def __init__(self, queue: str, number: str) -> None:
        self.number = number
        self.job = f"{queue}/jobs/{number}"
        self.claim = f"{queue}/taken/{number}"
        self.fence_prefix = f"{queue}/fence/{number}/"
        self.attempts = f"{queue}/attempts/{number}"
        self.error = f"{queue}/errors/{number}"
        self.dead = f"{queue}/dead/{number}"


def number_of(id: int | str) -> str:
    return id if isinstance(id, str) else f"{id:012}"


def folders_of(state: JobState | None) -> tuple[str, ...]:
    """Returns the folders that hold the jobs in this state. None stands for every state."""
    if state is None:
        return ("jobs", "dead")
    return ("dead",) if state == "dead" else ("jobs",)


def state_of(claim: Item | None) -> JobState:
    """Returns the state of a job that is not dead. A claim without a lease, which an import leaves behind,
    would never expire, so it does not count."""
    if claim is None or not claim.lease:
        return "ready"
    return "delayed" if claim.value == BACKING_OFF else "running"


def put_job(key: str, value: bytes) -> Json:
    """Returns the operation that stores a job. It uses base64, because JSON escapes could make a job six
    times as large and exceed the request limit."""
    return {"put": {"key": key, "base64": base64.b64encode(value).decode()}}
