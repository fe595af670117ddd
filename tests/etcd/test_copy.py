"""The copy from etcd, when leases and tokens end at the worst moment. `test_moving.py` uses a real etcd."""

import asyncio
import json
import shlex
import signal

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cluster.commands.keys.undo_command import UndoReport
from cluster.migration import copy
from cluster.migration.copy import Copy
from cluster.migration.etcd import Etcd, EtcdFailed, Page, Pair
from raftkv.client import Client, OverQuota
from raftkv.config.limits import Limits
from raftkv.embedded import Node
from tests.cluster.commands import run_text
from tests.contract.conftest import start_node

LEASE = 0xA


class TwoPages:
    """An etcd with the keys `a` and `z` on one lease. It awaits `between` before the second page."""

    def __init__(self, between=None, ttl_s=600):
        self.between, self.ttl_s = between, ttl_s
        self.asked = asyncio.Event()

    async def revision(self, start, end):
        return 2

    async def pages(self, start, end, revision):
        yield Page(b"", b"m", [Pair(b"a", b"1", LEASE)])
        between, self.between = self.between, None
        if between is not None:
            await between()
        yield Page(b"m", None, [Pair(b"z", b"2", LEASE)])

    async def lease_seconds(self, lease):
        self.asked.set()
        if not self.ttl_s:
            raise EtcdFailed("no response")
        return self.ttl_s

    async def close(self):
        pass


@pytest.fixture
async def client():
    node = await start_node(Limits())
    async with Client(f"http://127.0.0.1:{node.api.port}") as client, asyncio.timeout(60):
        yield client
    await node.close()


async def copied(etcd, client):
    await Copy(etcd, client, b"", None, lambda message: None).run(once=True)
    return {item.key: item.value async for item in client.list()}


def test_a_copy_from_the_wrong_etcd_can_be_undone(monkeypatch, tmp_path):
    monkeypatch.setattr("cluster.commands.keys.import_etcd.Etcd", lambda *_, **__: TwoPages())
    with Node(data_dir=tmp_path) as node:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)
        for key in "ab":
            node.client.put(key, "ours")
        done = run_text("kv", "import", "--from-etcd", node.url, "--once", "--yes", "-o", "json")
        undo = json.loads(done.stdout)["undo"]
        assert (undo in done.stderr, run_text(*shlex.split(undo)[1:]).returncode) == (True, 0)
        assert {item.key: item.value for item in node.client.list()} == {"a": b"ours", "b": b"ours"}


def copy_and_undo(monkeypatch, tmp_path, keys):
    """Returns the result of a copy that stops early, after checking that its undo is exact."""

    class OnePage(TwoPages):
        async def pages(self, start, end, revision):
            yield Page(b"", None, [Pair(key, b"theirs", 0) for key in keys])

    monkeypatch.setattr("cluster.commands.keys.import_etcd.Etcd", lambda *_, **__: OnePage())
    with Node(data_dir=tmp_path) as node:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)
        node.client.put("z", "ours")
        done = run_text("kv", "import", "--from-etcd", node.url, "--once", "--yes")
        [undo] = [line for line in done.stderr.splitlines() if "--undo" in line]
        monkeypatch.undo()
        assert run_text(*shlex.split(undo)[1:], "--endpoints", node.url).returncode == 0
        assert {item.key: item.value for item in node.client.list()} == {"z": b"ours"}
    return done


def test_the_undo_includes_the_writes_after_a_rejected_key(monkeypatch, tmp_path):
    done = copy_and_undo(monkeypatch, tmp_path, [b"a", b"b" * 5000, b"z"])
    assert (done.returncode, "key_too_large" in done.stderr) == (2, True)


def test_the_undo_includes_the_writes_in_flight_at_an_interrupt(monkeypatch, tmp_path):
    record, revisions = UndoReport.__call__, []

    def interrupt_once(undo, revision):
        if not revisions:
            signal.raise_signal(signal.SIGINT)
        revisions.append(revision)
        record(undo, revision)

    monkeypatch.setattr(UndoReport, "__call__", interrupt_once)
    monkeypatch.setattr("cluster.commands.keys.interrupts.GRACE_S", 60)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
    try:
        done = copy_and_undo(monkeypatch, tmp_path, [b"%04d" % number for number in range(1000)])
    finally:
        signal.signal(signal.SIGINT, previous)
    assert (done.returncode, len(revisions) < 1000) == (1, True)


def test_the_undo_includes_the_writes_in_flight_when_a_renewal_fails(monkeypatch, tmp_path):
    record, has_written = UndoReport.__call__, asyncio.Event()

    def record_and_notify(undo, revision):
        record(undo, revision)
        has_written.set()

    async def fail_to_renew(*_):
        await has_written.wait()
        raise EtcdFailed("etcd is gone")

    monkeypatch.setattr(UndoReport, "__call__", record_and_notify)
    monkeypatch.setattr(copy._Leases, "_renew", fail_to_renew)
    done = copy_and_undo(monkeypatch, tmp_path, [b"%04d" % number for number in range(1000)])
    assert "etcd is gone" in done.stderr


async def test_a_copy_frees_room_first_or_changes_nothing(client):
    for key in ("x", "y"):
        await client.put(key, "extra")
    await client.set_prefix_quota("", keys_max=1)
    with pytest.raises(OverQuota, match="room for 1 more keys"):
        await copied(TwoPages(), client)
    assert [item.key async for item in client.list()] == ["x", "y"]
    await client.set_prefix_quota("", keys_max=2)
    assert await copied(TwoPages(), client) == {"a": b"1", "z": b"2"}


async def test_leases_are_renewed_during_a_comparison(client, monkeypatch):
    async def until_renewed():
        etcd.asked.clear()
        await etcd.asked.wait()

    monkeypatch.setattr(copy, "RENEWALS_PER_TTL", 1e9)
    etcd = TwoPages(until_renewed)
    assert await copied(etcd, client) == {"a": b"1", "z": b"2"}


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_keys_that_expire_behind_the_comparison_are_copied_again(client, is_repeated):
    if is_repeated:
        await copied(TwoPages(), client)
    etcd = TwoPages(lambda: client.end_lease(f"{LEASE:x}"))
    assert await copied(etcd, client) == {"a": b"1", "z": b"2"}


async def test_the_copy_compares_again_when_the_watched_member_freezes(client, monkeypatch):
    class Freezing(TwoPages):
        endpoint, watches = "first", 0

        async def revision(self, start, end):
            self.endpoint = "second" if self.watches else "first"
            return 2

        async def changes(self, start, end, after):
            self.watches += 1
            if self.endpoint == "second":
                job.stop()
            await asyncio.Future()
            yield []

    monkeypatch.setattr(copy, "PROBE_SECONDS", 0)
    monkeypatch.setattr(copy, "PAUSE_SECONDS", 0)
    job = Copy(etcd := Freezing(), client, b"", None, lambda message: None)
    await job.run(once=False)
    assert etcd.watches == 2


async def test_a_failed_renewal_is_reported_as_itself(client):
    async def fail():
        etcd.ttl_s = 0

    etcd = TwoPages(fail)
    with pytest.raises(EtcdFailed):
        await copied(etcd, client)


async def test_concurrent_calls_all_survive_the_end_of_their_token():
    tokens, both_sent = iter(range(100)), asyncio.Barrier(2)
    valid = set()

    async def authenticate(request):
        valid.add(token := str(next(tokens)))
        return web.json_response({"token": token})

    async def time_to_live(request):
        if request.headers["Authorization"] in valid:
            return web.json_response({"grantedTTL": "10"})  # In its last second, a lease has no TTL.
        await both_sent.wait()
        return web.json_response({"message": "etcdserver: invalid auth token"}, status=401)

    app = web.Application()
    app.router.add_post("/v3/auth/authenticate", authenticate)
    app.router.add_post("/v3/lease/timetolive", time_to_live)
    async with TestServer(app) as server:
        etcd = Etcd([f"http://127.0.0.1:{server.port}"], tls=None, user="root:pw", timeout_s=60)
        try:
            await etcd.lease_seconds(1)
            valid.clear()
            assert await asyncio.gather(etcd.lease_seconds(1), etcd.lease_seconds(2)) == [10, 10]
        finally:
            await etcd.close()
