"""Queries all nodes of a cluster concurrently: the given endpoints, and then the members that they list.

Every command that reports on the whole cluster starts with a survey. A node's failure is not raised, but
recorded in its `error`.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from raftkv.client import Client, ClientError

NODE_SECONDS = 2.0  # a live node responds at once, whatever state the cluster is in
LOOKUP_SECONDS = 6.0  # The system's resolver turns to its second name server only after 5 s.

Labels = frozenset[tuple[str, str]]


class Readings:
    """A node's `/metrics` at one moment, `at` on the monotonic clock."""

    def __init__(self, text: str, at: float) -> None:
        self.at = at
        self._samples: dict[str, list[tuple[Labels, float]]] = {}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                self._samples.setdefault(sample.name, []).append(
                    (frozenset(sample.labels.items()), float(sample.value))
                )

    def sum(self, name: str, **labels: str) -> float | None:
        """Returns the sum of all samples with that name and these labels, or None if there are none."""
        selector = frozenset(labels.items())
        values = [value for sample_labels, value in self._samples.get(name, ()) if selector <= sample_labels]
        return sum(values) if values else None

    def by(self, name: str, label: str, **labels: str) -> dict[str, float]:
        """Like `sum`, but grouped by the values of one label."""
        selector = frozenset(labels.items())
        totals: dict[str, float] = {}
        for sample_labels, value in self._samples.get(name, ()):
            if selector <= sample_labels:
                key = dict(sample_labels).get(label, "")
                totals[key] = totals.get(key, 0.0) + value
        return totals

    def buckets(self, name: str, **labels: str) -> dict[float, float]:
        """Returns a histogram's cumulative count for each upper bound."""
        by_bound = self.by(name + "_bucket", "le", **labels)
        return {
            float(bound): count for bound, count in sorted(by_bound.items(), key=lambda pair: float(pair[0]))
        }


@dataclass(frozen=True, slots=True)
class Delta:
    """The change between two readings of one node."""

    before: Readings
    after: Readings

    @property
    def seconds(self) -> float:
        return self.after.at - self.before.at

    def rate(self, name: str, **labels: str) -> float:
        """Returns the increase per second. A node that restarted in between counts from 0."""
        increase = self.increase(name, **labels)
        return increase / self.seconds if self.seconds > 0 else 0.0

    def increase(self, name: str, **labels: str) -> float:
        after = self.after.sum(name, **labels) or 0.0
        before = self.before.sum(name, **labels) or 0.0
        return after - before if after >= before else after

    def mean(self, name: str, **labels: str) -> float | None:
        """Returns the mean of a histogram's new values, or None if there were none."""
        count = self.increase(name + "_count", **labels)
        return self.increase(name + "_sum", **labels) / count if count else None

    def quantile(self, share: float, name: str, **labels: str) -> float | None:
        """Returns a quantile of a histogram's new values, or None if there were none. Like Prometheus, it
        interpolates linearly within a bucket."""
        before, after = self.before.buckets(name, **labels), self.after.buckets(name, **labels)
        restarted = any(after[bound] < before.get(bound, 0.0) for bound in after)
        bounds = list(after)
        counts = [after[bound] - (0.0 if restarted else before.get(bound, 0.0)) for bound in bounds]
        return quantile(share, bounds, counts)


def quantile(share: float, bounds: Sequence[float], counts: Sequence[float]) -> float | None:
    """`counts` are cumulative. `bounds` ascend and end with infinity."""
    if not counts or not counts[-1]:
        return None
    rank = share * counts[-1]
    at = bisect_left(counts, rank)
    lower, below = (bounds[at - 1], counts[at - 1]) if at else (0.0, 0.0)
    if bounds[at] == float("inf"):
        return lower
    inside = counts[at] - below
    return lower + (bounds[at] - lower) * ((rank - below) / inside if inside else 1.0)


@dataclass(slots=True)
class Node:
    """A node's responses, or the error. `url` is where it was queried, and `name` is "" if unknown.

    `offset_s` is how far its clock is ahead of this machine's, give or take half of `latency_s`.
    `ready_error` is None if a linearizable read succeeded or none was tried. `access_denied` means that the
    node rejected the request as unauthorized. `earlier` holds readings from a few seconds before.
    """

    url: str
    name: str = ""
    status: Mapping[str, Any] = field(default_factory=dict)
    error: str = ""
    latency_s: float = 0.0
    offset_s: float = 0.0
    ready_error: str | None = None
    access_denied: bool = False
    readings: Readings | None = None
    earlier: Readings | None = None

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
    """Returns all nodes that the client's endpoints name or know of, sorted by name."""

    async def query(url: str, name: str = "") -> Node:
        return await query_node(client, Node(url, name), timeout_s=timeout_s, ready=ready, metrics=metrics)

    nodes = list(await asyncio.gather(*(query(url) for url in client.endpoints)))
    missing = unqueried(nodes)
    nodes += await asyncio.gather(*(query(url, name) for name, url in missing.items()))
    return in_order(nodes)


def unqueried(nodes: Iterable[Node]) -> dict[str, str]:
    """Returns the URL, by name, of each listed member that has not been queried."""
    nodes = list(nodes)
    queried = {node.name for node in nodes if node.responded}
    urls = {node.url for node in nodes}
    pending_urls: dict[str, str] = {}
    for node in nodes:
        for peer in node.status.get("peers", ()):
            if peer["name"] not in queried and peer["client_url"] not in (*urls, ""):  # "": not started yet
                pending_urls[peer["name"]] = peer["client_url"]
    return pending_urls


def in_order(nodes: Sequence[Node]) -> list[Node]:
    """Deduplicates and sorts by name. An unresponsive node gets the name that a peer has for its URL."""
    names = {peer["client_url"]: peer["name"] for node in nodes for peer in node.status.get("peers", ())}
    by_name: dict[str, Node] = {}
    for node in nodes:
        node.name = node.name or names.get(node.url, "")
        key = node.name or node.url
        if key not in by_name or (node.responded and not by_name[key].responded):
            by_name[key] = node
    return sorted(by_name.values(), key=lambda node: (node.name == "", node.name, node.url))


async def query_node(client: Client, node: Node, *, timeout_s: float, ready: bool, metrics: bool) -> Node:
    """Queries one node, and stores its responses in `node`."""
    # A slow name server must not look like a node that is down, or like a clock that is wrong.
    requests = client._requests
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
