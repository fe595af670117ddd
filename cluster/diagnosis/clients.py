"""Adds up what each client uses on all nodes. Rates cover the time between two readings."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from cluster.diagnosis.survey import Node, read_from
from raftkv.client import Client, ClientError

_HELD: Final = ("connections", "streams", "watches", "waiters", "buffer_bytes")
# Each node reports cluster-wide totals for these.
_HELD_IN_CLUSTER: Final = ("leases", "idempotency_keys", "idempotency_bytes", "stored_response_bytes")


@dataclass(slots=True)
class ClientLoad:
    """`client` is a token's id, or an address. `busy` is the share of one node's time that its long requests
    have taken, on the node where that is highest."""

    client: str
    name: str | None
    requests_per_s: float = 0.0
    busy: float = 0.0
    connections: int = 0
    streams: int = 0
    watches: int = 0
    waiters: int = 0
    buffer_bytes: int = 0
    leases: int = 0
    idempotency_keys: int = 0
    idempotency_bytes: int = 0
    stored_response_bytes: int = 0


class NodeReadings(NamedTuple):
    """Two lists of clients from one node's `/v1/usage/clients`, and the time between them."""

    before: Sequence[Mapping[str, Any]]
    after: Sequence[Mapping[str, Any]]
    seconds: float


async def read_twice(client: Client, node: Node, interval_s: float) -> NodeReadings | ClientError:
    """A node's failure is returned, because the other nodes may be enough to find a culprit."""
    try:
        before = (await read_from(client, node, "/v1/usage/clients")).json()
        began = time.monotonic()
        await asyncio.sleep(interval_s)
        after = (await read_from(client, node, "/v1/usage/clients")).json()
    except ClientError as error:
        return error
    return NodeReadings(before["clients"], after["clients"], time.monotonic() - began)


def loads(nodes: Iterable[NodeReadings]) -> list[ClientLoad]:
    """Returns the clients that use anything now, the heaviest first."""
    by_client: dict[str, ClientLoad] = {}
    for before, after, seconds in nodes:
        earlier = {entry["client"]: entry for entry in before}
        for entry in after:
            load = by_client.setdefault(entry["client"], ClientLoad(entry["client"], entry["name"]))
            start = earlier.get(entry["client"], {})
            # A counter falls if its node restarts.
            load.requests_per_s += max(0, entry["requests"] - start.get("requests", 0)) / seconds
            load.busy = max(load.busy, (entry["busy_seconds"] - start.get("busy_seconds", 0)) / seconds)
            for name in _HELD_IN_CLUSTER:
                setattr(load, name, max(getattr(load, name), entry[name]))
            for name in _HELD:
                setattr(load, name, getattr(load, name) + entry[name])
    return sorted(filter(_weight, by_client.values()), key=_weight, reverse=True)


def _weight(load: ClientLoad) -> float:
    """Returns one score for ranking clients by load. A thousand connections, streams, watches, waiters or
    leases count as much as a thousand requests a second, 10 MB of memory, or a tenth of a node's time."""
    held = load.connections + load.streams + load.watches + load.waiters + load.leases
    return (
        held
        + load.requests_per_s
        + (load.buffer_bytes + load.idempotency_bytes + load.stored_response_bytes) / 10_000
        + load.busy * 10_000
    )
