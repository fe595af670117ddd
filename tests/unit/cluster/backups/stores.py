"""Stores for the tests of backup commands."""

from __future__ import annotations

import json
from pathlib import Path

from raftkv.backup.buckets.directory import DirectoryBucket
from tests.unit.fake_node import Reply, problem
from tests.unit.leader import OLD, Leader
from tests.unit.snapshot_samples import CLUSTER


def status_of(*silences_ms: int | None, **fields: object) -> dict:
    peers = [
        {"name": f"n{number}", "role": "follower", "last_contact_ms": silence_ms}
        for number, silence_ms in enumerate((None, *silences_ms), 1)
    ]
    status = {"name": "n1", "cluster_id": CLUSTER, "applied_index": 1, "revision": 1, "ready": False}
    return {**status, "peers": peers, **fields}


def member(otherwise=None, **fields: object):
    status = status_of(**fields)

    def respond(request):
        if request.target.startswith("/readyz"):
            return Reply(200) if status["ready"] else problem(503, "not_ready")
        return (
            Reply(200, json.dumps(status).encode()) if request.target == "/v1/status" else otherwise(request)
        )

    return respond


def copy_of_store(leader: Leader, directory: Path) -> DirectoryBucket:
    bucket = DirectoryBucket(directory / "store")
    bucket.prepare()
    bucket.write(leader.buckets[OLD].intact.objects.items())
    return bucket
