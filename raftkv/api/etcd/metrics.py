"""The metrics that etcd's published alerts and dashboard use, where they have a true meaning here.

Most are raftkv's own metrics under a second name. `docs/etcd/compatibility.md` lists the omitted ones.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.samples import Sample

from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.methods import HEALTH_WATCH, OBSERVE, RANGE, WATCH, Method, methods
from raftkv.api.etcd.services.maintenance import VERSION
from raftkv.api.pipeline.routes import Route

_ALIASES: Final = {
    "etcd_server_has_leader": "raftkv_has_leader",
    "etcd_server_is_leader": "raftkv_is_leader",
    "etcd_server_leader_changes_seen": "raftkv_leader_changes",
    "etcd_server_proposals_committed_total": "raftkv_commit_index",
    "etcd_server_proposals_applied_total": "raftkv_applied_index",
    "etcd_server_proposals_pending": "raftkv_proposals_in_flight",
    "etcd_disk_wal_fsync_duration_seconds": "raftkv_journal_sync_seconds",
    # Alerts compare these two with the quota, and raftkv's quota limits keys and values.
    "etcd_mvcc_db_total_size_in_bytes": "raftkv_store_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes": "raftkv_store_bytes",
    "etcd_debugging_mvcc_keys_total": "raftkv_keys",
    "etcd_debugging_mvcc_current_revision": "raftkv_revision",
    "etcd_debugging_mvcc_watcher_total": "raftkv_watches",
    "etcd_network_client_grpc_received_bytes": "raftkv_http_received_bytes",
    "etcd_network_client_grpc_sent_bytes": "raftkv_http_sent_bytes",
    **{
        f"process_{name}": f"raftkv_process_{name}"
        for name in (
            *("cpu_seconds", "max_fds", "open_fds", "start_time_seconds"),
            *("resident_memory_bytes", "virtual_memory_bytes"),
        )
    },
}
_GRPC_LABELS: Final = ("grpc_service", "grpc_method", "grpc_type")
_API_VERSION: Final = re.compile(r"\d\.\d{1,2}", re.ASCII)
API_VERSIONS_MAX: Final = 16  # Clients choose this label, so its values are limited.

Families = Mapping[str, list[Metric]]


class EtcdMetrics:
    """Counts gRPC calls by path, and derives everything else at scrape time. `routes` holds the routes of
    both APIs, so that failed writes are counted for both."""

    def __init__(self, routes: Iterable[Route]) -> None:
        # Each call increments both of these, and a `Counter` would take several times as long for that.
        # Keyed by path and client's version.
        self._started: defaultdict[tuple[str, str], int] = defaultdict(int)
        self.handled: defaultdict[tuple[str, Code], int] = defaultdict(int)
        self._api_versions: set[str] = {"unknown"}
        self._write_routes = {(route.template, route.method) for route in routes if route.effect == "write"}
        self._grpc_types = {method.path: _grpc_type(method) for method in methods()}
        self._grpc_types |= {WATCH: "bidi_stream", OBSERVE: "server_stream", HEALTH_WATCH: "server_stream"}

    def knows(self, path: str) -> bool:
        """Only known methods may be counted, or clients could create any number of labels."""
        return path in self._grpc_types

    def start(self, path: str, metadata: Mapping[str, str]) -> None:
        version = metadata.get("client-api-version", "unknown")
        if version not in self._api_versions:
            if _API_VERSION.fullmatch(version) and len(self._api_versions) < API_VERSIONS_MAX:
                self._api_versions.add(version)
            else:
                version = "unknown"
        self._started[path, version] += 1

    def end(self, path: str, code: Code) -> None:
        self.handled[path, code] += 1

    def derive(self, families: Families) -> Iterator[Metric]:
        """Yields etcd's metrics. `families` has raftkv's own, by name."""
        for alias, name in _ALIASES.items():
            for family in families.get(name, ()):
                yield _renamed(family, alias, f"The same as {name}.", family.samples)
        yield from _server_families(families)
        yield self._failed_writes_family(families)
        yield from _health_families(families)
        yield self._client_family()
        yield from self._call_families()
        yield from self._duration_families(families)

    def _failed_writes_family(self, families: Families) -> Metric:
        failed = sum(
            sample.value
            for sample in _samples(families, "raftkv_http_requests")
            if (sample.labels["route"], sample.labels["method"]) in self._write_routes
            and sample.labels["status"] in ("503", "504")
        )
        return CounterMetricFamily("etcd_server_proposals_failed", "Writes that the cluster failed.", failed)

    def _client_family(self) -> Metric:
        by_client: Counter[tuple[str, str]] = Counter()
        for (path, version), count in self._started.items():
            by_client["unary" if self._grpc_types[path] == "unary" else "stream", version] += count
        requests = CounterMetricFamily(
            "etcd_server_client_requests", "gRPC calls started.", labels=("type", "client_api_version")
        )
        for labels, count in by_client.items():
            requests.add_metric(labels, count)
        return requests

    def _call_families(self) -> Iterator[Metric]:
        """Covers the methods that were called, and always the watch and keepalive streams."""
        by_path = Counter({path: 0 for path, kind in self._grpc_types.items() if kind == "bidi_stream"})
        for (path, _), count in self._started.items():
            by_path[path] += count
        started = CounterMetricFamily("grpc_server_started", "gRPC calls started.", labels=_GRPC_LABELS)
        for path, count in by_path.items():
            started.add_metric(self._labels(path), count)
        yield started
        for path in by_path:
            handled = CounterMetricFamily(
                "grpc_server_handled", "gRPC calls completed.", labels=(*_GRPC_LABELS, "grpc_code")
            )
            for code in Code:  # Zeros too, because `rate` misses the first value of a new series.
                handled.add_metric((*self._labels(path), _code_name(code)), self.handled[path, code])
            yield handled

    def _duration_families(self, families: Families) -> Iterator[Metric]:
        """Yields the durations of unary calls, and then those of `Range` again under a name of their own."""
        ranges = []
        for family in families.get("raftkv_http_request_seconds", ()):
            path = family.samples[0].labels["route"]
            if self._grpc_types.get(path) == "unary":
                samples = _relabelled(family, dict(zip(_GRPC_LABELS, self._labels(path), strict=True)))
                yield _renamed(family, "grpc_server_handling_seconds", "Duration of unary calls.", samples)
            if path == RANGE:
                ranges.append(family)
        for family in ranges:
            name = "etcd_server_range_duration_seconds"
            yield _renamed(family, name, "Duration of Range calls.", _relabelled(family, {}))

    def _labels(self, path: str) -> tuple[str, str, str]:
        _, service, method = path.split("/")
        return service, method, self._grpc_types[path]


def _grpc_type(method: Method) -> str:
    if method.streams:
        return "bidi_stream"
    return "server_stream" if method.responses else "unary"


def _server_families(families: Families) -> Iterator[Metric]:
    def total(name: str, **labels: str) -> float:
        return sum(
            sample.value for sample in _samples(families, name) if labels.items() <= sample.labels.items()
        )

    quota = total("raftkv_quota_bytes") or total("raftkv_memory_limit_bytes")
    yield GaugeMetricFamily("etcd_server_quota_backend_bytes", "The quota, or else the memory limit.", quota)
    yield GaugeMetricFamily("etcd_server_is_learner", "1 on a learner.", total("raftkv_role", role="learner"))
    version = GaugeMetricFamily(
        "etcd_server_version", "The version of etcd's API.", labels=["server_version"]
    )
    version.add_metric([VERSION], 1)
    yield version


def _health_families(families: Families) -> Iterator[Metric]:
    checks = [
        sample for sample in _samples(families, "raftkv_http_requests") if sample.labels["route"] == "/health"
    ]
    for name, status in (("success", "200"), ("failures", "503")):
        # A gauge, because the library would append `_total` to a counter's name, and etcd's has none.
        count = sum(sample.value for sample in checks if sample.labels["status"] == status)
        yield GaugeMetricFamily(f"etcd_server_health_{name}", f"Responses {status} to /health.", count)


def _samples(families: Families, name: str) -> Iterator[Sample]:
    return (sample for family in families.get(name, ()) for sample in family.samples)


def _relabelled(histogram: Metric, labels: dict[str, str]) -> list[Sample]:
    """Returns the samples with these labels instead of their own. Each bucket keeps its bound, `le`."""
    return [
        sample._replace(labels=labels | ({"le": sample.labels["le"]} if "le" in sample.labels else {}))
        for sample in histogram.samples
    ]


def _renamed(family: Metric, name: str, documentation: str, samples: Iterable[Sample]) -> Metric:
    renamed = Metric(name, documentation, family.type)
    renamed.samples = [
        sample._replace(name=name + sample.name.removeprefix(family.name)) for sample in samples
    ]
    return renamed


def _code_name(code: Code) -> str:
    """Returns the name that gRPC for Go gives the code."""
    irregular = {Code.OK: "OK", Code.CANCELLED: "Canceled"}
    return irregular.get(code, code.name.title().replace("_", ""))
