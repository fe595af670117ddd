"""A scripted node that serves snapshots."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

from raftkv.api.rest.schemas.snapshots import describe_snapshot
from raftkv.storage.snapshot.codec import Manifest
from tests.unit.cluster.statuses import single_node_status
from tests.unit.fake_node import Reply, Request, Word, problem


def serving(local: Path, snapshot: Manifest) -> Callable[[Request], Word]:
    """Returns a handler that responds like a node that has the snapshot."""

    def respond(request: Request) -> Word:
        if request.target == "/v1/status":
            return Reply(200, json.dumps(single_node_status(revision=snapshot.revision)).encode())
        if request.target.startswith("/readyz"):
            return Reply(200)
        match request.target.removesuffix("?local=true").removeprefix("/v1/snapshots").split("/")[1:]:
            case []:
                return Reply(200, json.dumps({"snapshots": [describe_snapshot(snapshot)]}).encode())
            case [snapshot.id, "manifest"]:
                return Reply(200, (local / f"{snapshot.id}.manifest").read_bytes())
            case [snapshot.id, "chunks", number]:
                return Reply(200, (local / snapshot.chunks[int(number)].name).read_bytes())
        return problem(404, "snapshot_missing")

    return respond
