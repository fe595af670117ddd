"""Queries all nodes of a cluster concurrently: the given endpoints, and then the members that they list.

Every command that reports on the whole cluster starts with a survey. A node's failure is not raised, but
recorded in its `error`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from cluster.diagnosis.readings import Readings
from raftkv.client import Client, ClientError
from raftkv.client.transport.requests import requests_of

NODE_SECONDS = 2.0  # a live node responds at once, whatever state the cluster is in
LOOKUP_SECONDS = 6.0  # The system's resolver turns to its second name server only after 5 s.


@dataclass(slots=True)
class Node:
    """What a survey has learned about one node. Check `responded` before reading its status."""

    url: str  # where it was queried
    name: str = ""  # empty if it did not respond, and no member knows its URL
    status: Mapping[str, Any] = field(default_factory=dict)  # its `/v1/status`
    error: str = ""  # why a request for its status or metrics failed; empty if none did
    latency_s: float = 0.0  # of the request for its status
    offset_s: float = 0.0  # how far its clock is ahead of ours, give or take half of `latency_s`
    ready_error: str | None = None  # why a linearizable read failed; None if it succeeded or was not tried
    access_denied: bool = False  # `error` is a rejection of our token, so the node is in fact up
    readings: Readings | None = None  # its metrics, if they were requested
    earlier: Readings | None = None  # its metrics from a survey a few seconds before, if there was one

    @property
    def responded(self) -> bool:
        return not self.error

    @property
    def serves(self) -> bool:
        """Whether linearizable reads succeed; if none was tried, whether the node says that it is ready."""
        return self.responded and bool(self.status["ready"]) and self.ready_error is None

    @property
    def why_not_ready(self) -> str:
        """The reason that the node gave, or "" if it is serving."""
        return self.status.get("ready_reason") or self.ready_error or ""


async def survey(
    client: Client, *, timeout_s: float = NODE_SECONDS, ready: bool = False, metrics: bool = False
) -> list[Node]:
    """Returns all nodes that the client's endpoints name or know of, sorted by name.

    With `ready`, each node is also asked for a linearizable read, and with `metrics` for its metrics.
    """

    async def query(url: str, name: str = "") -> Node:
        return await query_node(client, Node(url, name), timeout_s=timeout_s, ready=ready, metrics=metrics)

    nodes = list(await asyncio.gather(*(query(url) for url in client.endpoints)))
    missing = unqueried(nodes)
    nodes += await asyncio.gather(*(query(url, name) for name, url in missing.items()))
    return in_order(nodes)


def unqueried(nodes: Sequence[Node]) -> dict[str, str]:
    """Returns the URL, by name, of each listed member that has not been queried."""
    queried = {node.name for node in nodes if node.responded}
    urls = {node.url for node in nodes}
    pending_urls: dict[str, str] = {}
    for node in nodes:
        for peer in node.status.get("peers", ()):
            has_started = peer["client_url"] != ""
            if has_started and peer["name"] not in queried and peer["client_url"] not in urls:
                pending_urls[peer["name"]] = peer["client_url"]
    return pending_urls


def in_order(nodes: Sequence[Node]) -> list[Node]:
    """Deduplicates and sorts by name. An unresponsive node gets the name that a peer has for its URL."""
    names = {peer["client_url"]: peer["name"] for node in nodes for peer in node.status.get("peers", ())}
    by_name: dict[str, Node] = {}
    for node in nodes:
        node = replace(node, name=node.name or names.get(node.url, ""))
        key = node.name or node.url
        if key not in by_name or (node.responded and not by_name[key].responded):
            by_name[key] = node
    return sorted(by_name.values(), key=lambda node: (node.name == "", node.name, node.url))


async def query_node(client: Client, node: Node, *, timeout_s: float, ready: bool, metrics: bool) -> Node:
    """Queries the node at `node.url`, and returns a copy of `node` with what it has learned."""
    node = replace(node)
    # A slow name server must not look like a node that is down, or like a clock that is wrong.
    requests = requests_of(client)
    await requests.connections.look_up(node.url, min(LOOKUP_SECONDS, requests.timeout_s))
    started_at, started_wall = time.monotonic(), time.time()
    try:
        node.status = await client.status(node.url, timeout_s=timeout_s)
        node.name = str(node.status["name"])
        node.latency_s = time.monotonic() - started_at
        if "time" in node.status:
            node.offset_s = node.status["time"] - (started_wall + node.latency_s / 2)
        if metrics:
            text = await client.metrics(node.url, timeout_s=timeout_s)
            node.readings = Readings(text, time.monotonic())
    except ClientError as error:
        node.error = str(error)
        node.access_denied = error.problem.code in ("unauthenticated", "forbidden")
        return node
    if ready:
        try:
            await client.check_ready(node.url, timeout_s=timeout_s)
        except ClientError as error:
            node.ready_error = str(error)
    return node
