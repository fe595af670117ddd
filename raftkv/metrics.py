"""A node's metrics, and their export in the Prometheus text format.

Counting happens in every request, so it only adds to plain numbers. Expensive work happens at scrape
time. Labels are routes and fixed words, never keys, so their number is limited. Every name begins with
`raftkv_`, except those that `Metrics.derive` adds for tools that expect etcd.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

# In seconds, from a read served from memory to beyond the 5 s write timeout.
# It is not `Final`, because compiled code would then fail to pass it to `Histogram` (mypyc 2.4.1).
BUCKETS: tuple[float, ...] = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025),
    *(0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)

# In seconds, for work much shorter than a request: a sync, applying a batch, or a timer's lag.
SHORT_BUCKETS = (
    *(0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01),
    *(0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5),
)
COUNT_BUCKETS = tuple(float(1 << power) for power in range(12))  # 1 to 2,048 in powers of two

# The routes that read or write keys, in both APIs. A transaction counts as a write, even if it only reads.
_KEY_ROUTES: Final = {
    "read": re.compile(
        r"(GET|HEAD) /v1/(kv(/\{key\})?|export)|POST (/v3\w*/kv/range|/etcdserverpb\.KV/Range\w*)"
    ),
    "write": re.compile(
        r"(PUT|POST|DELETE) /v1/(kv(/\{key\})?|txn|batch)"
        r"|POST (/v3\w*/kv/(put|deleterange|txn)|/etcdserverpb\.KV/(Put|DeleteRange|Txn))"
    ),
}


@dataclass(frozen=True, slots=True)
class Sample:
    """A value collected at scrape time. Samples with the same name must have the same label names."""

    name: str
    help: str
    value: float
    labels: Mapping[str, str]
    counter: bool = False  # False for a gauge


class Histogram:
    """Counts values in buckets with inclusive upper bounds, and tracks their sum."""

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)  # the last one is for values above all bounds
        self.sum = 0.0

    def add(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.sum += value


@dataclass(frozen=True, slots=True)
class Distribution:
    """A histogram collected at scrape time."""

    name: str
    help: str
    histogram: Histogram


Source = Callable[[], Iterable[Sample | Distribution]]
Derive = Callable[[Mapping[str, list[Metric]]], Iterable[Metric]]  # derives metrics from ours, given by name


class RequestTimes:
    """The latency histogram and status counts of one route and method."""

    __slots__ = ("buckets", "failures", "lines", "seconds", "statuses")

    def __init__(self) -> None:
        self.buckets = [0] * (len(BUCKETS) + 1)
        self.seconds = 0.0
        self.failures = Histogram(BUCKETS)  # the latencies of the requests that the cluster could not serve
        self.lines = 0  # Batch lines are counted as they start, because one request may last for hours.
        self.statuses: defaultdict[int, int] = defaultdict(int)

    def add(self, status: int, seconds: float) -> None:
        self.statuses[status] += 1
        self.seconds += seconds
        self.buckets[bisect_left(BUCKETS, seconds)] += 1
        if status >= 429 and (status == 429 or status >= 500):  # A success takes one comparison.
            self.failures.add(seconds)


@dataclass(frozen=True, slots=True)
class _Collected:
    """Adapts a tuple of metrics to the collector interface of `generate_latest`."""

    metrics: tuple[Metric, ...]

    def collect(self) -> Iterable[Metric]:
        return self.metrics


class Metrics:
    """The metrics registry. `process` adds the standard process metrics."""

    def __init__(self, *, process: bool = True, derive: Derive | None = None) -> None:
        self.requests: dict[tuple[str, str], RequestTimes] = {}  # by route and method
        self.derive = derive
        self._sources: list[Source] = []
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        if process:
            ProcessCollector(namespace="raftkv", registry=self._registry)

    def source(self, source: Source) -> None:
        """Adds a function that is asked for its samples at each scrape."""
        self._sources.append(source)

    def times(self, template: str, method: str) -> RequestTimes:
        """Returns the route's counters, which a frequent caller can cache."""
        times = self.requests.get((template, method))
        if times is None:
            times = self.requests[template, method] = RequestTimes()
        return times

    def parts(self, without: tuple[str, ...] = ()) -> Iterator[bytes]:
        """Renders the text in short parts, 10 ms in total. Counters may change between parts. Metrics whose
        names begin with one of `without` are left out."""
        name = ""
        for metric in self._with_derived():
            if metric.name.startswith(without):
                continue
            text = generate_latest(_Collected((metric,)))
            if not metric.name.startswith("raftkv_"):  # Scripts that were written for etcd expect 1, not 1.0.
                text = text.replace(b".0\n", b"\n")
            if metric.name == name:
                _help, _type, text = text.split(b"\n", 2)  # HELP and TYPE may appear only once per metric
            name = metric.name
            yield text

    def _with_derived(self) -> Iterator[Metric]:
        own: dict[str, list[Metric]] = {}
        for metric in self._registry.collect():
            own.setdefault(metric.name, []).append(metric)
            yield metric
        if self.derive is not None:
            yield from self.derive(own)

    def collect(self) -> Iterable[Metric]:
        """Implements the collector interface. Consecutive metrics may have the same name."""
        yield from self._request_families()
        yield from self._key_request_families()
        families: dict[str, dict[tuple[str, ...], Sample]] = {}
        for source in self._sources:
            for sample in tuple(source()):
                if isinstance(sample, Distribution):
                    yield _histogram_family("raftkv_" + sample.name, sample)
                    continue
                families.setdefault(sample.name, {})[tuple(sample.labels.values())] = sample
        yield from map(_family, families.values())

    def _request_families(self) -> Iterable[Metric]:
        counts = CounterMetricFamily(
            "raftkv_http_requests", "Requests served.", labels=["route", "method", "status"]
        )
        completed = [(labels, request) for labels, request in self.requests.items() if request.statuses]
        for labels, request in completed:
            for status, count in request.statuses.items():
                counts.add_metric([*labels, str(status)], count)
        yield counts
        for labels, request in completed:
            times = HistogramMetricFamily(
                "raftkv_http_request_seconds",
                "Request latency, excluding time spent waiting for a change or a lock.",
                labels=["route", "method"],
            )
            times.add_metric(labels, cumulated(BUCKETS, request.buckets), request.seconds)
            yield times

    def _key_request_families(self) -> Iterable[Metric]:
        """Sums up the routes as reads and writes, so that no tool has to know the routes of each API."""
        counts = CounterMetricFamily(
            "raftkv_key_requests",
            "Key reads and writes across all APIs. A transaction or a batch line counts as one write.",
            labels=["kind"],
        )
        times = HistogramMetricFamily(
            "raftkv_key_request_seconds", "Latency of key reads and writes.", labels=["kind"]
        )
        failures = HistogramMetricFamily(
            "raftkv_key_failure_seconds",
            "Subset of raftkv_key_request_seconds for requests that failed with 429 or 5xx.",
            labels=["kind"],
        )
        for kind, pattern in _KEY_ROUTES.items():
            total = RequestTimes()
            failed = total.failures
            count = 0
            for (route, method), each in self.requests.items():
                if pattern.fullmatch(f"{method} {route}"):
                    count += each.lines if route == "/v1/batch" else sum(each.buckets)
                    total.seconds += each.seconds
                    total.buckets = [a + b for a, b in zip(total.buckets, each.buckets, strict=True)]
                    failed.sum += each.failures.sum
                    failed.counts = [a + b for a, b in zip(failed.counts, each.failures.counts, strict=True)]
            counts.add_metric([kind], count)
            failures.add_metric([kind], cumulated(BUCKETS, failed.counts), failed.sum)
            times.add_metric([kind], cumulated(BUCKETS, total.buckets), total.seconds)
        yield counts
        yield times
        yield failures


def _family(samples: Mapping[tuple[str, ...], Sample]) -> Metric:
    """Builds a metric family from samples of one name, keyed by their labels."""
    first = next(iter(samples.values()))
    kind = CounterMetricFamily if first.counter else GaugeMetricFamily
    family = kind("raftkv_" + first.name, first.help, labels=list(first.labels))
    for labels, sample in samples.items():
        family.add_metric(list(labels), sample.value)
    return family


def _histogram_family(name: str, distribution: Distribution) -> Metric:
    family = HistogramMetricFamily(name, distribution.help, labels=[])
    histogram = distribution.histogram
    family.add_metric([], cumulated(histogram.bounds, histogram.counts), histogram.sum)
    return family


def cumulated(bounds: Iterable[float], counts: Iterable[int]) -> list[tuple[str, float]]:
    """Converts bucket counts to the cumulative form that Prometheus uses."""
    return list(zip((*map(str, bounds), "+Inf"), accumulate(counts), strict=True))
