"""The replicated objects and queues of 0.2.0 still load, and its processes can share them with today's."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from raftkv.objects import Replica
from raftkv.testing import raftkv_node, raftkv_settings
from tests.releases import python_program
from tests.releases.history import RELEASES, ROOT, TODAY, Build, checkout
from tests.releases.python_program import Order, objects, summary

__all__ = ["raftkv_node", "raftkv_settings"]

RELEASE = next(release for release in RELEASES if release.version == "0.2.0")


@pytest.fixture
def recorded(raftkv_node):
    for key, value in json.loads((ROOT / "tests/golden/python" / f"{RELEASE}.json").read_text()).items():
        raftkv_node.client.put(key, value)
    return raftkv_node.client


@contextmanager
def running(build: Build, url: str) -> Iterator[Callable[[str], object]]:
    command = build.python(python_program.__file__, url)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask(line: str) -> object:
            print(line, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        yield ask
    assert process.returncode == 0


def test_a_recorded_log_loads_although_it_has_a_call_with_wrong_arguments(recorded, caplog) -> None:
    assert list(recorded.list("app/checkpoints/"))
    with Replica(recorded, "app", mine := objects(), types=[Order], version=1):
        items = list("012345678")
        assert summary(*mine.values()) == [items, 9 * 12, True, items]
    assert "call_skipped method=shop.add_v0" in caplog.text


def test_a_recorded_queue_goes_on(recorded) -> None:
    queue = recorded.queue("mail")
    assert [(job.state, job.value) for job in queue.jobs()] == [
        ("ready", b"b"),
        ("ready", b"c"),
        ("dead", b"a"),
    ]
    assert queue.put("d") == 4
    queue.retry(1)
    for expected in (b"a", b"b", b"c", b"d"):
        with queue.take() as job:
            assert job.value == expected


@pytest.mark.needs("git history")
def test_both_releases_share_a_log_and_a_queue(raftkv_node) -> None:
    earlier, items = checkout(RELEASE), []
    with running(earlier, raftkv_node.url) as old, running(TODAY, raftkv_node.url) as new:
        for writer, reader in ((old, TODAY), (new, earlier)):  # each loads a checkpoint of the other
            before = {item.key for item in raftkv_node.client.list("app/checkpoints/")}
            while {item.key for item in raftkv_node.client.list("app/checkpoints/")} <= before:
                items.append(str(len(items)))
                writer(f"add {items[-1]}")
            with running(reader, raftkv_node.url) as joined:
                expected = [items, 12 * len(items), True, sorted(items)]
                assert old("show -") == new("show -") == joined("show -") == expected
        old("put a")
        with raftkv_node.client.queue("mail").take():
            new("put b")
            assert old("take -") == "b"
    assert [item.key for item in raftkv_node.client.list("mail/")] == ["mail/last"]


@pytest.mark.needs("git history")
def test_the_last_release_follows_a_swap_and_respects_a_borrowed_claim(raftkv_node) -> None:
    client, earlier = raftkv_node.client, checkout(RELEASES[-1])
    queue = client.queue("mail")
    with running(earlier, raftkv_node.url) as old:
        for job in "ab":
            queue.put(job)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftkv.objects.replica.SEGMENT_ENTRIES_MAX", 8)
            patch.setattr("raftkv.objects.replication.player.Player.is_checkpoint_due", False)
            with Replica(client, "app", mine := objects(), types=[Order], version=1):
                for number in range(12):
                    if number == 11:
                        client.set_prefix_quota("", keys_max=0)
                    mine["shop"].add(Order(str(number)), sync=True, timeout=60)
        assert list(client.list("app/checkpoints/"))
        with running(earlier, raftkv_node.url) as joined:
            assert old("show -") == joined("show -") == summary(*mine.values())
        with queue.take():
            client.delete_prefix_quota("")
            assert old("take -") == "b"
