"""Recognizes the keys with which clients hold locks and queue jobs. PURE."""

from __future__ import annotations

import re
from typing import Final

_QUEUE_CLAIM: Final = re.compile(r"/taken/\d{12,}\Z")


def is_claim(key: str, lease: str | None) -> bool:
    """Whether the key is a client's claim on a lock or on a queue's job.

    Claims are neither imported nor copied, because their holders would never release the duplicates.
    """
    if lease is None:
        return False
    # A lock's key is NAME/LEASE_ID, as in etcd. The claim on a job is QUEUE/taken/JOB_ID.
    claims_lock = key.endswith(f"/{lease}")
    return claims_lock or _QUEUE_CLAIM.search(key) is not None
