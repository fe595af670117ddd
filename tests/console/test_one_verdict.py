"""Whatever is wrong, and whichever node they ask, all tools say the same about the cluster.

The metrics stand for the alert rules, whose own tests are in `tests/unit/cluster/test_alerts.py`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner
from playwright.sync_api import Page, expect

from cluster.cli import cli
from cluster.commands.diagnosis import doctor
from cluster.diagnosis.readings import Readings
from tests.cluster.advice import Operator, operating
from tests.console.conftest import OpenPage
from tests.support.waiting import wait_until

SLOW_DISK = Path(__file__).parents[1] / "cluster" / "slow_disk"
STATE_IN_JSON = r'"state": ?"(healthy|degraded|down)"'
Fault = Callable[[Operator], Iterator[str]]  # yields the name of the member that is to blame


class Verdict(NamedTuple):
    state: str
    failures_tolerated: int
    words: str  # of a problem, in which {} is the member to blame


def follower(operator: Operator) -> str:
    leader = operator.cluster.wait_leader()
    return next(name for name in operator.cluster.names if name != leader)


def killed(choose: Callable[[Operator], list[str]]) -> Fault:
    def fault(operator: Operator) -> Iterator[str]:
        names = choose(operator)
        for name in names:
            operator.cluster.kill(name)
        yield names[0]
        for name in names:
            operator.cluster.start(name)

    return fault


def restarted_with(*flags: str) -> Fault:
    def fault(operator: Operator) -> Iterator[str]:
        name, cluster = follower(operator), operator.cluster
        usual = cluster.flags[name]
        cluster.flags[name] = (*usual, *(flag.format(cluster.data_dir) for flag in flags))
        operator.restart(name)
        yield name
        cluster.flags[name] = usual
        operator.restart(name)

    return fault


def hung_disk(operator: Operator) -> Iterator[str]:
    name = follower(operator)
    marker = operator.cluster.data_dir.parent / f"slow.hangs.{operator.cluster.pid(name)}"
    marker.touch()
    with operator.client(operator.cluster.wait_leader()) as client:
        client.put("a", b"")
    yield name
    marker.unlink()


def failing_backup(operator: Operator) -> Iterator[str]:
    store = operator.cluster.data_dir.parent / "store"
    away = store.rename(store.with_name("away"))
    store.touch()
    with operator.client() as client:
        client.put("a", b"")
    yield ""  # Whoever leads raises the alarm, and that may change.
    store.unlink()
    away.rename(store)


def nearly_full_quota(operator: Operator) -> Iterator[str]:
    with operator.client() as client:
        client.put("large", bytes(90_000))
        yield follower(operator)
        client.delete("large")


FAULTS: dict[str, tuple[Fault, Verdict]] = {
    "dead follower": (killed(lambda operator: [follower(operator)]), Verdict("degraded", 0, "{}")),
    "dead leader": (killed(lambda operator: [operator.cluster.wait_leader()]), Verdict("degraded", 0, "{}")),
    "dead majority": (killed(lambda _: ["n2", "n3"]), Verdict("down", 0, "{}")),
    "hung disk": (hung_disk, Verdict("degraded", 0, "{} stores no entries")),
    "full disk": (
        restarted_with("--disk-free-bytes-min=900000GiB"),
        Verdict("degraded", 0, "{} raises no_room"),
    ),
    "low memory": (
        restarted_with("--memory-available-bytes-min=900000GiB"),
        Verdict("degraded", 1, "the memory of {} is low"),
    ),
    "small quota": (restarted_with("--quota-bytes=10"), Verdict("degraded", 1, "{} raises no_room")),
    "nearly full quota": (nearly_full_quota, Verdict("degraded", 1, "{} raises quota_near")),
    "failing backup": (failing_backup, Verdict("degraded", 1, "raises log_archive_failing")),
    "another store": (
        restarted_with("--snapshots=file://{}/other"),
        Verdict("degraded", 1, "{} raises store_mismatch"),
    ),
}


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    directory = tmp_path_factory.mktemp("verdict")
    env = {"PYTHONPATH": str(SLOW_DISK), "SLOW_DISK_MARKER": str(directory / "slow")}
    flags = ("--snapshots", (directory / "store").as_uri(), "--quota-bytes", 100_000)
    with operating(directory, *flags, nodes=3, env=env) as operator:
        with operator.client() as client:
            client.create_snapshot()
        yield operator


def invoke(*arguments: str) -> str:
    """Runs a command on another thread, because the browser's event loop occupies this one."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(CliRunner().invoke, cli, arguments).result().output


def health_at(operator: Operator, name: str) -> dict:
    return wait_until(lambda: operator.cluster.status(name))["health"]


def disagreeing(operator: Operator, name: str, expected: Verdict) -> list[str]:
    """Asks the node `name` and every command, and returns those that don't report `expected`."""

    def run(*command: str) -> str:
        return invoke(*command, "--endpoints", operator.cluster.api_url(name))

    def is_expected(state: str, text: str) -> bool:
        tolerance = "tolerates 1 failure" if expected.failures_tolerated else "the next failure stops it"
        return state == expected.state and expected.words in text and (state == "down" or tolerance in text)

    def says(pattern: str, text: str) -> bool:
        """A command that has given up on a starved node prints no verdict."""
        return (found := re.search(pattern, text)) is not None and is_expected(found[1], text)

    served = json.dumps(health_at(operator, name))
    if not says(STATE_IN_JSON, served):
        return [f"the node: {served}"]
    status, health = run("status"), run("cluster", "health")
    top, checks = run("top", "--once", "--interval", "0.2", "-o", "json"), run("doctor")
    agrees = {
        "status": says(r"(?m)^(\w+): ", status),
        "cluster health": says(r"^(\w+):", health),
        "top": says(STATE_IN_JSON, top),
        "doctor": says(r" health +(\w+): ", checks),
    }
    readings = Readings(operator.cluster.get(name, "/metrics")[1].decode(), 0.0)
    tolerated = max(0, readings.sum("raftkv_failures_tolerated") or 0)
    is_set = readings.sum("raftkv_health", state=expected.state) == 1
    agrees["alerts"] = is_set and tolerated == expected.failures_tolerated
    return [tool for tool, agreed in agrees.items() if not agreed]


def wait_until_all_agree(operator: Operator, name: str, expected: Verdict) -> None:
    last: list[str] = []

    def agree() -> bool:
        last[:] = disagreeing(operator, name, expected)
        return not last

    try:
        wait_until(agree)
    except AssertionError:
        pytest.fail(f"asked at {name}, these don't report {expected}: {last}")


def check_console(page: Page, expected: Verdict) -> None:
    line = f"; tolerates {expected.failures_tolerated or 'no'} failure"
    expect(page.locator("#health")).to_have_text(
        re.compile("^NO QUORUM" if expected.state == "down" else f"^[A-Z].*{line}")
    )
    # The console lists an alarm's name below the members that raise it.
    words = ".*".join(re.escape(each.strip()) for each in expected.words.split("raises "))
    expect(page.locator(".alarms li").filter(has_text=re.compile(words)).first).to_be_visible()
    expect(page.locator(".alarms")).not_to_contain_text("A member has a problem")  # which lacks a remedy
    if "log_archive_failing" in expected.words:
        expect(page.locator(".summary dd").last).to_have_text("failing")
    page.close()


@pytest.mark.soak
@pytest.mark.parametrize("name", FAULTS)
def test_all_tools_agree_on_every_node(
    name: str, operator: Operator, open_page: OpenPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "SAMPLE_SECONDS", 0.0)
    cluster, (fault, verdict) = operator.cluster, FAULTS[name]
    with contextmanager(fault)(operator) as culprit:
        expected = verdict._replace(words=verdict.words.format(culprit))
        for node in filter(cluster.alive, cluster.names):
            wait_until_all_agree(operator, node, expected)
            check_console(open_page(cluster.api_url(node), view="cluster"), expected)
    cluster.wait_ready()
    for node in cluster.names:
        wait_until(lambda node=node: health_at(operator, node)["state"] == "healthy")
