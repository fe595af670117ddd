"""What the nodes count. After the same requests, a metric that means the same has the same value."""

from __future__ import annotations

import re
import time
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from raftkv.client import SyncClient
from tests.releases.history import MixedCluster
from tests.releases.workload.rest import fetch
from tests.support.waiting import HANG_S

Series = dict[str, tuple[str, float]]  # from a name with its labels to the metric's type and the value

# A series must be equal unless it matches one of these patterns. The first match counts.
# These come and go, or have random labels.
PASSING = re.compile(r"_info|_by_cause|_gc_coll|restorable_since|peer_round_trip|peer_contact.*n3|\{client=")
# Only the workload calls these routes. Others are also polled, by the setup and by the nodes themselves.
OWN_ROUTES = re.compile(r"route=/?(v1/(?!status|cluster[,}])|v3|etcd)")
# Two digits of a Unix time show its unit.
DATES = re.compile(r"_time_seconds|_timestamp_seconds")
DURATIONS = re.compile(r"_seconds(_sum|_total)?\{")
# These depend on timing or on the machine, so only their presence counts.
VARYING = re.compile(
    r"process_(open_fds|.*memory)|_(free|available)_bytes|_term\{|_alarm\{|_not_ready|_http_slow|_state_hash_check"
    r"|_in_flight|_pending|_running|_http_connections\{|peer_(lag|backlog)|log_archive_(index|lag|ranges|bytes)"
    r"|(apply|sync|fsync_duration|late)_(seconds|bytes)_count"
    r"|read_rounds"  # While writes arrive, followers also read on their own, to measure their staleness.
)
# These include a few entries that the leader writes on its own, or bytes that new fields add.
ROUGH = re.compile(
    r"(applied|commit|last|durable|match|snapshot)_index|commands|proposals_(committed|applied)"
    r"|_accepted|(sent|received|upload|journal|journal_sync|snapshot|history|idempotency)_bytes"
)


def scrape(cluster: MixedCluster, node: str) -> Series:
    headers = {"Authorization": f"Bearer {cluster.token}"}
    fetch(cluster.api_port(node), "GET /v1/kv?limit=1", None, headers)  # A follower catches up for this.
    _, text = fetch(cluster.api_port(node), "GET /metrics", None, headers)
    series: Series = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            if not sample.name.endswith(("_bucket", "_created")):
                labels = ",".join(f"{name}={value}" for name, value in sorted(sample.labels.items()))
                series[f"{sample.name}{{{labels}}}"] = family.type, sample.value
    return series


def observe(before: Series, after: Series, began_s: float) -> dict[str, Any]:
    """Describes each gauge's value, and each counter's growth. The nodes were started after `began_s`."""
    uptime_s = time.monotonic() - began_s
    observed: dict[str, Any] = {}
    for name, (kind, value) in after.items():
        change = value if kind == "gauge" else value - before.get(name, (kind, 0))[1]
        if PASSING.search(name) or ("route=" in name and not (change and OWN_ROUTES.search(name))):
            continue
        if DATES.search(name):
            observed[name] = f"{value:.2g}"
        elif DURATIONS.search(name):  # In milliseconds, most would exceed the uptime.
            observed[name] = "within the uptime" if 0 <= change <= uptime_s else "beyond the uptime"
        elif VARYING.search(name):
            observed[name] = None
        else:
            observed[name] = {"about": change} if ROUGH.search(name) else change
    return observed


def observe_watch(cluster: MixedCluster) -> dict[str, float]:
    """Describes the gauges of watches while exactly one is open."""
    headers = {"Authorization": f"Bearer {cluster.token}"}
    with closing(HTTPConnection("127.0.0.1", cluster.api_port("n3"), timeout=HANG_S)) as connection:
        connection.request("GET", "/v1/watch?key=a", headers=headers)
        with connection.getresponse() as response:
            response.readline()
            series = scrape(cluster, "n3")
    return {name: value for name, (_, value) in series.items() if re.search("_watches|_watcher_", name)}


def observe_snapshot(cluster: MixedCluster, client: SyncClient, began_s: float) -> dict[str, Any]:
    """Describes the metrics of snapshots after the leader has taken and published one."""
    before = scrape(cluster, "n1")
    client.create_snapshot(cluster.api_url("n1"))
    observed = observe(before, scrape(cluster, "n1"), began_s)
    return {name: each for name, each in observed.items() if re.match("raftkv_(snapshot|archive)", name)}
