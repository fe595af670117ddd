"""Checks the `/metrics` of real nodes against the documentation and, through a real Prometheus, against the
queries of the dashboard and the alert rules."""

from __future__ import annotations

import http.client
import json
import re
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from cluster.local import find_base_port
from raftkv.client import Put, SyncClient
from scripts.generate.reference_docs.metrics import PROCESS_METRICS, metrics
from tests.cluster.prometheus import Prometheus
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until
from tests.unit.cluster.alert_rules import MONITORING, RULES

DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    store, mirror = tmp_path_factory.mktemp("store"), tmp_path_factory.mktemp("mirror")
    with LocalCluster(
        tmp_path_factory.mktemp("cluster"),
        base_port=find_base_port(),
        extra_args=(
            *("--snapshots", f"file://{store}", "--values-in-store", "--mirror", f"file://{mirror}"),
            *("--quota-bytes", "1GiB", "--drill-interval", "5s"),
        ),
        tls=True,
    ) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        deadline = time.monotonic() + 120
        while not any((cluster.status(name) or {})["drill"]["successes"] for name in cluster.names):
            assert time.monotonic() < deadline, "no drill succeeded"
            time.sleep(0.1)
        while all((cluster.status(name) or {})["mirror"]["lag_s"] is None for name in cluster.names):
            assert time.monotonic() < deadline, "the mirror was never updated"
            time.sleep(0.1)
        yield cluster


def families(nodes: LocalCluster, name: str) -> dict[str, Metric]:
    status, body = nodes.get(name, "/metrics")
    assert status == 200
    return {family.name: family for family in text_string_to_metric_families(body.decode())}


def value(metrics: dict[str, Metric], name: str, sample: str = "", **labels: str) -> float:
    """Returns the value of the family's only sample with these labels."""
    (only,) = (
        candidate.value
        for candidate in metrics[name].samples
        if candidate.name == (sample or candidate.name) and labels.items() <= candidate.labels.items()
    )
    return only


def exposed(metrics: dict[str, Metric]) -> set[str]:
    """Returns the metric names as users search for them: counters with their suffix, histograms without."""
    return {name + "_total" if family.type == "counter" else name for name, family in metrics.items()}


def documented() -> set[str]:
    return {metric.name for metric in metrics()} | set(PROCESS_METRICS)


def test_the_reference_lists_exactly_what_nodes_expose(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    with SyncClient(nodes.api_urls(), tls=nodes.client_tls) as client:
        client.put("a", b"1")
        client.create_snapshot()
        client.set_prefix_quota("a", keys_max=100)
        client.txn(success=[Put("long", "v" * 900_000)])  # Only a long request makes a client busy.
    exported = set[str]()
    for name in nodes.names:
        exported |= exposed(families(nodes, name))
    assert {"etcd_server_has_leader", "process_resident_memory_bytes"} <= exported
    assert {name for name in exported if name.startswith("raftkv_")} == documented()
    assert {"raftkv_peer_lag", "raftkv_archive_age_seconds"} <= exposed(families(nodes, leader))


def test_operations_are_counted(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    with SyncClient(nodes.api_url(leader), tls=nodes.client_tls) as client:
        client.put("first", b"")
        nodes.get(leader, "/v1/kv/first")
        before = families(nodes, leader)
        for number in range(20):
            client.put(f"counted/{number}", b"x" * 100)
            nodes.get(leader, f"/v1/kv/counted/{number}")
    after = families(nodes, leader)

    def increase(name: str, sample: str = "", **labels: str) -> float:
        return value(after, name, sample, **labels) - value(before, name, sample, **labels)

    key = {"route": "/v1/kv/{key}"}
    assert increase("raftkv_commands_applied") == 20
    assert increase("raftkv_batch_commands", "raftkv_batch_commands_sum") == 20
    assert increase("raftkv_keys") == 20
    assert increase("raftkv_journal_sync_seconds", "raftkv_journal_sync_seconds_count") >= 20
    assert increase("raftkv_journal_sync_bytes", "raftkv_journal_sync_bytes_sum") > 20 * 100
    assert increase("raftkv_read_rounds") >= 20
    assert increase("raftkv_http_received_bytes") > 20 * 100
    assert increase("raftkv_http_sent_bytes") > 20 * 100
    assert increase("raftkv_http_requests", method="PUT", status="201", **key) == 20
    counted = "raftkv_http_request_seconds_count"
    assert increase("raftkv_http_request_seconds", counted, method="GET", **key) == 20


def test_restart_does_not_count_replayed_commands(nodes: LocalCluster) -> None:
    """The node replays its journal, which must not count as new operations."""
    _, follower = (
        name for name in nodes.names if name != nodes.wait_leader()
    )  # the first one does the drills
    before = value(families(nodes, follower), "raftkv_applied_index")
    assert nodes.stop(follower) == 0
    nodes.start(follower)
    nodes.wait_ready()
    metrics = families(nodes, follower)
    assert value(metrics, "raftkv_applied_index") >= before
    assert value(metrics, "raftkv_commands_applied") < 5


def test_metrics_agree_with_the_status(nodes: LocalCluster) -> None:
    def has_reached_its_peers(name: str) -> bool:
        peers = [peer for peer in nodes.status(name)["peers"] if peer["name"] != name]
        return all(peer["reachable"] and peer["round_trip_ms"] is not None for peer in peers)

    def agrees_on_disk_bytes(name: str) -> bool:
        """The size may change between the two requests."""
        return nodes.status(name)["journal"]["disk_bytes"] == value(
            families(nodes, name), "raftkv_disk_bytes"
        )

    # A restarted node is ready once it has the leader. The other follower may connect later.
    wait_until(lambda: all(map(has_reached_its_peers, nodes.names)))
    wait_until(lambda: not any(status["alarms"] for status in nodes.statuses().values()), "an alarm stays")
    for name in nodes.names:
        status = nodes.status(name)
        assert status is not None
        metrics = families(nodes, name)
        assert value(metrics, "raftkv_role", role=status["role"]) == 1
        assert sum(sample.value for sample in metrics["raftkv_role"].samples) == 1
        assert value(metrics, "raftkv_members", role="voter") == 3
        assert value(metrics, "raftkv_keys") == status["keys"]
        peers = {sample.labels["peer"]: sample.value for sample in metrics["raftkv_peer_reachable"].samples}
        assert peers == {other: 1.0 for other in nodes.names if other != name}
        round_trips = metrics["raftkv_peer_round_trip_seconds"].samples
        assert {trip.labels["peer"] for trip in round_trips} == set(nodes.names) - {name}
        assert all(0 < trip.value < 1 for trip in round_trips)
        assert value(metrics, "raftkv_disk_free_bytes") > 0
        wait_until(partial(agrees_on_disk_bytes, name))
        assert sum(sample.value for sample in metrics["raftkv_alarm"].samples) == len(status["alarms"]) == 0


# --- the dashboard and the rules --------------------------------------------------------------------------


def expressions() -> list[tuple[str, str]]:
    """Returns (location, PromQL) for every panel and rule."""
    panel_queries = [(panel["title"], target["expr"]) for panel in PANELS for target in panel["targets"]]
    return panel_queries + [(rule["alert"], rule["expr"]) for rule in RULES]


def test_every_metric_in_a_panel_or_rule_exists(nodes: LocalCluster) -> None:
    with SyncClient(nodes.api_urls(), tls=nodes.client_tls) as client:
        client.put("a", b"1")
        client.create_snapshot()
    known = set[str]()
    for name in nodes.names:
        for family in families(nodes, name).values():
            known |= {sample.name for sample in family.samples}
    named = {(where, name) for where, text in expressions() for name in re.findall(r"\braftkv_\w+", text)}
    assert len(named) > 80
    assert {(where, name) for where, name in named if name not in known} == set()


def put(nodes: LocalCluster, name: str, key: str, **headers: str) -> int:
    connection = http.client.HTTPSConnection(
        "127.0.0.1", nodes.api_port(name), timeout=10, context=nodes.client_tls
    )
    try:
        connection.request(
            "PUT", f"/v1/kv/{key}", b"x", {header.replace("_", "-"): headers[header] for header in headers}
        )
        response = connection.getresponse()
        response.read()
        return response.status
    finally:
        connection.close()


@pytest.mark.needs("prometheus")
def test_every_panel_has_data_and_no_alert_fires(nodes: LocalCluster, tmp_path: Path) -> None:
    leader = nodes.wait_leader()
    follower = next(name for name in nodes.names if name != leader)

    def load() -> None:
        for name in nodes.names:
            nodes.get(name, "/v1/kv/monitored")
        assert put(nodes, leader, "monitored") in (200, 201)
        assert put(nodes, follower, "monitored") in (200, 201)
        assert put(nodes, follower, "monitored", Raftkv_Route="redirect") == 307
        assert put(nodes, follower, "monitored", Raftkv_Route="local") == 503

    with SyncClient(nodes.api_urls(), tls=nodes.client_tls) as client:
        client.put("a", b"1")
        client.create_snapshot()
        client.set_prefix_quota("a", keys_max=100)
        client.txn(success=[Put("long", "v" * 900_000)])  # Only a long request makes a client busy.
    load()
    prometheus = Prometheus(nodes, tmp_path)
    try:
        for scrapes in range(1, 5):  # a request shows up as the difference between two scrapes
            prometheus.wait(f'min(count_over_time(up{{job="raftkv"}}[1m])) >= {scrapes}')
            load()
        prometheus.wait('min(count_over_time(up{job="raftkv"}[1m])) >= 6')
        empty = [
            (where, expression)
            for where, expression in (
                (panel["title"], t["expr"]) for panel in PANELS for t in panel["targets"]
            )
            if "kube_" not in expression  # exported by Kubernetes, not by these nodes
            and not prometheus.query(filled_in(expression))
        ]
        assert empty == []
        (group,) = prometheus.get("/api/v1/rules")["groups"]
        assert [rule["name"] for rule in group["rules"]] == [rule["alert"] for rule in RULES]
        assert {rule["name"]: rule["lastError"] for rule in group["rules"] if rule["health"] != "ok"} == {}
        firing = {rule["name"] for rule in group["rules"] if rule["state"] == "firing"}
        # On a busy machine, a drill outlasts two of these short intervals. test_alerts.py tests lateness.
        assert firing <= {"RaftkvDrillFailing"}
        prometheus.wait("changes(raftkv_drill_succeeded_timestamp_seconds[1h]) > 0", HANG_S)
        assert [status["drill"]["error"] for status in nodes.statuses().values()] == [""] * 3
    finally:
        prometheus.close()


def filled_in(expression: str) -> str:
    """Substitutes the variables as Grafana does, with all nodes selected."""
    for name, value in {
        "$__rate_interval": "5m",  # It covers the load, however long the queries take.
        "$namespace": "",
        "$job": "raftkv",
        "$instance": ".*",
    }.items():
        expression = expression.replace(name, value)
    return expression
