"""Recognizes the keys with which clients hold locks, queue jobs and replicate objects. PURE.

A job has several keys with its ID. Whoever leaves out the job must leave out all of them, or they would apply
to another job with that ID.
"""

from __future__ import annotations

import re
from typing import Final

_QUEUE_CLAIM: Final = re.compile(r"/taken/\d{12,}\Z")
_OF_JOB: Final = re.compile(r"/(?:jobs|taken|attempts|errors|dead)/(\d{12,})\Z")
_JOB: Final = re.compile(r"/jobs/\d{12,}\Z")
_OF_OBJECT: Final = re.compile(r"/(?:segment|log/0\d{11}(?:[/+].+)?|checkpoints/\d{12}/[^/]+)\Z")
_LEASE: Final = re.compile(r"[0-9a-f]+")  # A Consul session has another form.


def is_claim(key: str, lease: str | None) -> bool:
    """Whether the key is a client's claim on a lock or on a queue's job.

    Claims are neither imported nor copied, because their holders would never release the duplicates.
    """
    if lease is None:
        return False
    # A lock's key is NAME/LEASE_ID, as in etcd. The claim on a job is QUEUE/taken/JOB_ID.
    if key.endswith(f"/{lease}") or (_LEASE.fullmatch(lease) and key.endswith(f"/{int(lease, 16)}")):
        return True
    return _QUEUE_CLAIM.search(key) is not None


def is_delay(key: str, value: bytes | str | None) -> bool:
    """Whether the key delays a job. It is a claim without a holder, so it can be copied with its expiry."""
    return value in (b"backoff", "backoff") and _QUEUE_CLAIM.search(key) is not None


def job_key(key: str, folder: str = "jobs") -> str | None:
    """Given any key of a job, returns the one in that `folder` of its queue. Returns None for other keys."""
    match = _OF_JOB.search(key)
    return match and f"{key[: match.start()]}/{folder}/{match[1]}"


def segment_key(key: str) -> str | None:
    """Given any key of a replicated object, returns the one that names the open segment of its log."""
    match = _OF_OBJECT.search(key)
    return match and f"{key[: match.start()]}/segment"


def is_job_key(key: str) -> bool:
    """A job sorts before its delay, but must be written after it, or a waiting worker would take it early."""
    return _JOB.search(key) is not None
