"""Queries all nodes of a cluster concurrently: the given endpoints, and then the members that they list.

Every command that reports on the whole cluster starts with a survey. A node's failure is not raised, but
recorded in its `error`.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from cluster.diagnosis.readings import Readings
from raftkv.client import Client, ClientError, Unavailable
from raftkv.client.environment import DEFAULT_HOSTS
from raftkv.client.responses import Response, causes_of, transient
from raftkv.client.transport.requests import requests_of
from raftkv.errors import without_credentials
from raftkv.raft.protocol import PREVIOUS_RELEASE, WAYS_TO_UPGRADE

NODE_SECONDS = 2.0  # a live node responds at once, whatever state the cluster is in
LOOKUP_SECONDS = 6.0  # The system's resolver turns to its second name server only after 5 s.


@dataclass(slots=True)
class Node:
    """What a survey has learned about one node. Check `responded` before reading its status."""

    url: str  # where it was queried, without credentials, for reports
    name: str = ""  # empty if it did not respond, and no member knows its URL
    status: Mapping[str, Any] = field(default_factory=dict)  # its `/v1/status`
    error: str = ""  # why it gave no status, or rejected the request for its metrics
    latency_s: float = 0.0  # How long the request for its status took.
    offset_s: float = 0.0  # how far its clock is ahead of ours, give or take half of `latency_s`
    ready_error: str | None = None  # why a linearizable read failed; None if it succeeded or was not tried
    access_denied: bool = False  # `error` is a rejection of our token, so the node is in fact up
    is_too_old: bool = False  # `error` says that its release is unsupported, so the node is in fact up
    readings: Readings | None = None  # its metrics, if they were requested
    metrics_error: str = ""  # why they are unavailable, although it has responded
    earlier: Readings | None = None  # its metrics from a survey a few seconds before, if there was one
    is_in_other_cluster: bool = False  # It belongs to another cluster than the one that the survey is about.
    is_internal: bool = False  # Its `error` only shows that this machine is outside of the cluster's network.
    error_causes: tuple[str, ...] = ()
    endpoint: str = field(default="", repr=False)  # `url` with its credentials, for requests

    def __post_init__(self) -> None:
        self.endpoint, self.url = self.endpoint or self.url, without_credentials(self.url)

    @property
    def cluster(self) -> str:
        """Its cluster's id, or "" if it has none yet or did not respond."""
        return str(self.status.get("cluster_id", ""))

    @property
    def responded(self) -> bool:
        return not self.error

    @property
    def failure_label(self) -> str:
        """What a table shows instead of the role if the node gave no status."""
        return "unsupported" if self.is_too_old else "unauthorized" if self.access_denied else "unreachable"

    @property
    def serves(self) -> bool:
        """Whether linearizable reads succeed; if none was tried, whether the node says that it is ready."""
        return self.responded and bool(self.status["ready"]) and self.ready_error is None

    @property
    def why_not_ready(self) -> str:
        """The reason that the node gave, or "" if it is serving."""
        return self.status.get("ready_reason") or self.ready_error or ""


async def survey(
    client: Client,
    *,
    timeout_s: float = NODE_SECONDS,
    ready: bool = False,
    metrics: bool = False,
    earlier: Sequence[Node] = (),
) -> list[Node]:
    """Returns all nodes that the client's endpoints name or know of, sorted by name.

    With `ready`, each node is also asked for a linearizable read, and with `metrics` for its metrics.
    It also gets its readings from the `earlier` survey, by name, because a URL may be a load balancer's.
    """

    async def query(url: str, name: str = "") -> Node:
        return await query_node(client, Node(url, name), timeout_s=timeout_s, ready=ready, metrics=metrics)

    nodes = list(await asyncio.gather(*(query(url) for url in client.endpoints)))
    cluster = most_common_cluster(nodes)
    missing = unqueried(in_same_cluster(with_other_clusters_marked(nodes, cluster)))
    discovered = await asyncio.gather(*(query(url, name) for name, url in missing.items()))
    is_internal = _are_silent(discovered) and await _is_outside(client, nodes, timeout_s)
    nodes += [replace(node, is_internal=is_internal) for node in discovered]
    nodes = in_order(with_other_clusters_marked(nodes, cluster or most_common_cluster(nodes)))
    readings = {(node.cluster, node.name): node.readings for node in earlier}
    nodes = [replace(node, earlier=readings.get((node.cluster, node.name))) for node in nodes]
    if cluster and ",".join(url.partition("://")[2] for url in client.endpoints) == DEFAULT_HOSTS:
        # The default endpoints are a guess. One that belongs to no member is not reported as a failed node.
        return [node for node in nodes if node.name or node.access_denied]
    return nodes


async def _is_outside(client: Client, endpoints: Sequence[Node], timeout_s: float) -> bool:
    """Whether even the nodes that responded are unreachable at their advertised URLs, as behind a port
    forward or a load balancer. Then the silence of the other members says nothing about them."""
    urls = {
        peer["client_url"]
        for node in endpoints
        for peer in node.status.get("peers", ())
        if peer["name"] == node.name
    }
    if not urls.isdisjoint(node.url for node in endpoints):
        return False
    queries = (query_node(client, Node(url), timeout_s=timeout_s, ready=False, metrics=False) for url in urls)
    return _are_silent(await asyncio.gather(*queries))


def _are_silent(nodes: Sequence[Node]) -> bool:
    return bool(nodes) and not any(node.status or node.access_denied for node in nodes)


def most_common_cluster(endpoints: Sequence[Node]) -> str:
    """Returns the id of the cluster that the user is asking about: the one that most endpoints belong to. In
    a tie, the first endpoint wins. Raft terms can't decide this, because those of two clusters are unrelated.
    """
    counts = Counter(node.cluster for node in endpoints if node.cluster)
    return max(counts, key=counts.__getitem__, default="")


def with_other_clusters_marked(nodes: Sequence[Node], cluster: str) -> list[Node]:
    return [replace(node, is_in_other_cluster=node.cluster not in ("", cluster)) for node in nodes]


def in_same_cluster(nodes: Sequence[Node]) -> list[Node]:
    """Leaves out the nodes of other clusters. Call it before comparing nodes by name, because names are
    unique only within one cluster."""
    return [node for node in nodes if not node.is_in_other_cluster]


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
    peers = (peer for node in in_same_cluster(nodes) for peer in node.status.get("peers", ()))
    names = {peer["client_url"]: peer["name"] for peer in peers}
    by_name: dict[str, Node] = {}
    for node in nodes:
        node = replace(node, name=node.name or names.get(node.url, ""))
        key = f"{node.name} of {node.cluster}" if node.is_in_other_cluster else node.name or node.url
        if key not in by_name or (node.responded and not by_name[key].responded):
            by_name[key] = node
    return sorted(by_name.values(), key=lambda node: (node.name == "", node.name, node.url))


async def query_node(client: Client, node: Node, *, timeout_s: float, ready: bool, metrics: bool) -> Node:
    """Queries the node at `node.endpoint`, and returns a copy of `node` with what it has learned."""
    node = replace(node)
    # A slow name server must not look like a node that is down, or like a clock that is wrong.
    requests = requests_of(client)
    await requests.connections.look_up(node.url, min(LOOKUP_SECONDS, requests.timeout_s))
    started_at, started_wall = time.monotonic(), time.time()
    try:
        node.status = await client.status(node.endpoint, timeout_s=timeout_s)
        node.name = str(node.status["name"])
        version = node.status["version"]  # It is 0.0.0 if the package is not installed, as in a frozen app.
        if [0, 0, 0] < _numbers_of(version) < _numbers_of(PREVIOUS_RELEASE):
            reason = f"it runs raftkv {version}, so use the command of that release. {WAYS_TO_UPGRADE}"
            return replace(node, error=reason, is_too_old=True)
        node.latency_s = time.monotonic() - started_at
        node.offset_s = node.status["time"] - (started_wall + node.latency_s / 2)
        if metrics:
            try:
                text = (await read_from(client, node, "/metrics", timeout_s)).body.decode()
                node.readings = Readings(text, time.monotonic())
            except Unavailable as error:
                node.metrics_error = str(error)
    except ClientError as error:
        node.error, node.error_causes = str(error), causes_of(error.problem)
        node.access_denied = error.problem.code in ("unauthenticated", "forbidden")
        return node
    if ready:
        try:
            await client.check_ready(node.endpoint, timeout_s=timeout_s)
        except ClientError as error:
            node.ready_error = str(error)
    return node


async def read_from(client: Client, node: Node, path: str, timeout_s: float | None = None) -> Response:
    """Returns the response of this very node, or raises ClientError. Its endpoint may be a load balancer, so
    if another node responds there, this tries the node's own URL."""
    own_urls = (peer["client_url"] for peer in node.status.get("peers", ()) if peer["name"] == node.name)
    for url in (node.endpoint, *own_urls):
        response = await requests_of(client).read(path, only=url, timeout_s=timeout_s)
        if node.name in ("", response.headers["raftkv-served-by"]):
            return response
    raise Unavailable(transient("unreachable", f"{node.url} also leads to other nodes than {node.name}"))


def _numbers_of(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
