"""The client, the objects and the commands work with a token for one prefix, while its role is being changed.

These tests run only on the deployed cluster. `tests/deployed/plugin.py` repeats many more there.
"""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from pysyncobj.batteries import ReplCounter

from cluster.cli import cli
from raftkv.client import BadRequest, Client, Compare, Get, QueueEmpty
from raftkv.objects import Replica, replica
from tests.deployed.cluster import LIMITS
from tests.deployed.plugin import TeamRun
from tests.support.waiting import HANG_S

pytestmark = pytest.mark.parametrize(
    "team_run", [TeamRun(["team/"], proxy).as_parameter() for proxy in (False, True)]
)


async def test_reads_and_writes(client: Client) -> None:
    await client.put_json("team/a", 1)
    await client.append("team/b", "x")
    await client.incr("team/c")
    await client.touch("team/c", ttl_s=HANG_S)
    assert (await client.txn([Compare("team/a", "exists", "==", True)], [Get("team/b")])).succeeded
    await client.batch([{"key": "team/d", "value": ""}], lambda result: None)
    assert (await client.get_json("team/a"), (await client.get_item("team/b")).value) == (1, b"x")
    listed = [item.key async for item in client.list("team/")]
    assert [item.key async for item in client.export("team/")] == listed
    assert (await client.delete_prefix("team/")).deleted == len(listed) == 4
    with pytest.raises(BadRequest, match="may not write"):
        await client.put("shared/a", "")


async def test_watches_and_mirrors(client: Client) -> None:
    before = await client.revision("team/")
    poll = asyncio.create_task(client.changed("team/", after=before, timeout_s=HANG_S))
    async with client.mirror("team/") as mirror:
        written = await client.put("team/a", "1")
        await mirror.wait(written.revision)
        assert list(mirror.current) == ["a"]
    changes = client.watch(prefix="team/", after=before)
    assert ((await anext(changes)).key, await poll) == ("team/a", True)
    await changes.aclose()


async def test_leases_locks_and_elections(client: Client) -> None:
    async def hold(name: str) -> int:
        async with client.lock(name) as lock:
            await client.put("team/fenced", "", lock=lock)
            return lock.token

    assert len(set(await asyncio.gather(*(hold("team/job") for _ in range(4))))) == 4
    async with client.election("team/primary", "me"):
        assert await client.leader_of("team/primary") is not None
    lease = await client.grant_lease(HANG_S)
    await client.put("team/up", "", lease=lease)
    await client.keep_lease(lease)
    assert len(await client.leases()) == 1
    await client.end_lease(lease)


@pytest.mark.usefixtures("patient_take")
async def test_a_worker_outlasts_an_empty_queue(client: Client) -> None:
    queue = client.queue("team/mail")
    with pytest.raises(QueueEmpty):
        await queue.take(timeout_s=0.01).__aenter__()
    await queue.put("a letter")
    async with queue.take() as job:
        assert [status.id async for status in queue.jobs("running")] == [job.id]


async def test_replicated_objects(client: Client, monkeypatch) -> None:
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 3)  # so that it also writes checkpoints
    for total in (5, 10):
        counter = ReplCounter()
        async with Replica(client, "team/shop", {"counter": counter}):
            assert [await counter.inc() for _ in range(5)][-1] == total


def test_commands(raftkv_node, tmp_path: Path) -> None:
    def run(*words: str) -> str:
        result = CliRunner().invoke(cli, words, env={"RAFTKV_ENDPOINTS": raftkv_node.url})
        assert result.exit_code == 0, result.output
        return result.stdout

    exported = str(tmp_path / "keys.ndjson")
    revision = json.loads(run("kv", "put", "team/a", "1", "-o", "json"))["revision"]
    run("kv", "cas", "team/a", "2", "--expected", "1")
    assert "team/a" in run("watch", "--prefix", "team/", "--after", str(revision), "--count", "1")
    run("kv", "export", "--prefix", "team/", "--file", exported)
    run("kv", "del", "--prefix", "team/", "--yes")
    run("kv", "import", exported)
    assert (run("kv", "get", "team/a").strip(), "team/a" in run("kv", "list", "--prefix", "team/")) == (
        "2",
        True,
    )
    run("lease", "end", "--yes", run("lease", "grant", "60s").strip())
    run("lease", "list")
    run("lock", "team/job", "--", "true")
    run("elect", "team/primary", "me", "--", "true")
    run("queue", "put", "team/mail", "a letter")
    assert "ready" in run("queue", "list", "team/mail")
    run("queue", "work", "team/mail", "--count", "1", "--", "true")
    run("status")


@pytest.mark.soak
def test_more_keys_than_a_page_a_batch_or_a_delete_may_have(raftkv_node) -> None:
    def run(*words: str, stdin: str | None = None) -> str:
        result = CliRunner().invoke(cli, words, stdin)
        assert result.exit_code == 0, result.output
        return result.stdout

    count = LIMITS["delete_keys_max"] + 1
    run("kv", "import", "-", stdin="".join(f'{{"key": "team/row{n}", "value": ""}}\n' for n in range(count)))
    for line in (
        "kv list team/",
        "kv export --prefix team/",
        f"watch --prefix team/ --initial --count {count}",
    ):
        assert run(*line.split()).count("team/row") == count, line
    with raftkv_node.client.mirror("team/") as mirror:
        assert len(mirror.current) == count
    run("kv", "del", "--prefix", "team/", "--yes")
    assert list(raftkv_node.client.list("team/")) == []
