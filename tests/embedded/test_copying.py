"""`copy` and `move`. `tests/cluster/test_copy_under_faults.py` adds real concurrency and crashes."""

from __future__ import annotations

import gc
import json
from collections.abc import Awaitable, Callable
from urllib import request as urllib_request

import pytest

from raftkv.client import (
    BadRequest,
    Client,
    LockHeld,
    NotFound,
    OverQuota,
    PreconditionFailed,
    copying,
)
from raftkv.client.transport.requests import Request
from raftkv.embedded import Node
from tests.cluster.commands import run_text

FEW, MANY = 3, 20  # keys that fit into one transaction, and that don't
LARGE = bytes(range(256)) * 40

both_methods = pytest.mark.parametrize("method", ["copy", "move"])
both_sizes = pytest.mark.parametrize("count", [FEW, MANY])


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with Node(
        data_dir=tmp_path_factory.mktemp("node"),
        snapshots=tmp_path_factory.mktemp("store").as_uri(),
        values_in_store=True,
        transaction_operations_max=14,
        list_items_max=7,
        key_bytes_max=40,
        value_bytes_max=4096,
        body_bytes_max=16384,
    ) as node:
        yield node


@pytest.fixture
def raftkv_node(shared_node, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", shared_node.url)
    yield shared_node
    shared_node.client.delete_prefix("", all=True)
    for quota in shared_node.client.quotas()["prefixes"]:
        shared_node.client.delete_prefix_quota(quota["prefix"])


async def fill(client: Client, count: int, prefix: str = "a/", value: bytes = b"v") -> dict[str, bytes]:
    values = {f"{number:02}": value + b"%d" % number for number in range(count)}
    await client.batch(
        [{"key": prefix + name, "value": data} for name, data in values.items()], lambda _: None
    )
    return values


async def under(client: Client, prefix: str) -> dict[str, bytes | None]:
    return {item.key.removeprefix(prefix): item.value async for item in client.list(prefix)}


def race(client: Client, write: Callable[[], Awaitable[object]], times: int = 1) -> None:
    """Runs `write` just before each of the first transactions that depend on what was read."""
    txn = client.txn

    async def racing(compare, success):
        nonlocal times
        if times and compare[0]["target"] == "mod_revision":
            times -= 1
            await write()
        return await txn(compare, success)

    client.txn = racing


@both_methods
async def test_names_bytes_and_content_types_are_preserved(client: Client, method) -> None:
    values = {"": b"", "\udcff\0": b"\xff\0", "\U0001f600": b"e", "../ %2f?\n": b"\n", "large": LARGE}
    values |= {f"wide{number}": b"\1" * 4096 for number in range(5)}
    for name, value in values.items():
        await client.put("a/" + name, value, content_type="image/png; x=1")
    await client.put("a0", "beyond the prefix")
    assert (await getattr(client, method)("a/", "\udcfe/", prefix=True)).keys == len(values)
    for name, value in values.items():
        found = await client.get("\udcfe/" + name)
        assert (found.value, found.content_type) == (value, "image/png; x=1")
    assert len(await under(client, "a")) == 1 + (len(values) if method == "copy" else 0)


@pytest.mark.parametrize(("method", "fitting"), [("copy", 13), ("move", 4)])
@pytest.mark.parametrize("excess", [0, 1])
async def test_it_is_atomic_exactly_if_it_fits(client: Client, method, fitting, excess) -> None:
    values, progress = await fill(client, fitting + excess), []
    before, call = await client.revision(), getattr(client, method)
    predicted = await call("a/", "b/", prefix=True, dry_run=True)
    assert await client.revision() == before
    done = await call("a/", "b/", prefix=True, on_progress=lambda done, total: progress.append(done))
    assert (done.keys, done.atomic) == (predicted.keys, predicted.atomic) == (len(values), not excess)
    assert (done.revision, await under(client, "b/")) == (before + 1 + excess, values)
    assert progress == ([0, fitting, fitting + 1] if excess else [])


@both_methods
@both_sizes
async def test_nothing_is_overwritten_unless_asked(client: Client, method, count) -> None:
    values, call = await fill(client, count), getattr(client, method)
    last = max(values)
    await client.put("b/" + last, "mine")
    with pytest.raises(PreconditionFailed, match=f"'b/{last}' exists"):
        await call("a/", "b/", prefix=True)
    assert await under(client, "b/") == {last: b"mine"}
    done = await call("a/", "b/", prefix=True, existing="skip")
    assert (done.skipped, done.conflicts, await under(client, "b/")) == (1, (), values | {last: b"mine"})
    assert (await call("a/", "b/", prefix=True, existing="overwrite")).keys == 1
    assert await under(client, "b/") == values


@both_methods
@both_sizes
async def test_a_concurrent_write_to_a_destination_survives(client: Client, method, count) -> None:
    values = await fill(client, count)
    race(client, lambda: client.put("b/01", "mine"))
    call = getattr(client, method)("a/", "b/", prefix=True, existing="overwrite")
    if count == FEW:
        with pytest.raises(PreconditionFailed, match="concurrently"):
            await call
    else:
        assert (await call).conflicts == ("a/01",)
    assert await under(client, "b/") == ({} if count == FEW else values) | {"01": b"mine"}
    assert (await client.get("a/01")).value == b"v1"


@both_sizes
@pytest.mark.parametrize(("name", "value"), [("01", b"new"), ("01", None), ("00x", b"new")])
async def test_a_move_loses_no_concurrent_change_of_the_source(client: Client, count, name, value) -> None:
    values = await fill(client, count) | {name: value}
    race(client, lambda: client.put("a/" + name, value) if value else client.delete("a/" + name))
    done = await client.move("a/", "b/", prefix=True)
    assert done.conflicts == (("a/00x",) if (count, name) == (MANY, "00x") else ())
    left = await under(client, "a/")
    assert len(left) == len(done.conflicts)
    assert left | await under(client, "b/") == {name: value for name, value in values.items() if value}


async def test_only_writers_of_its_own_keys_can_stop_a_move(client: Client, monkeypatch) -> None:
    monkeypatch.setattr(copying, "PAGE_ITEMS", 2)
    await fill(client, FEW)
    await fill(client, 5, "b/00/")
    race(client, lambda: client.append("b/00/04", "x"), times=100)
    assert (await client.move("a/", "b/", prefix=True)).atomic
    with pytest.raises(PreconditionFailed, match="pause its writers"):
        await client.move("b/00/04", "c")
    assert await under(client, "c") == {}


@pytest.mark.parametrize("value", [b"small", LARGE], ids=["small", "large"])
async def test_a_move_does_not_rely_on_a_copy_that_is_deleted_meanwhile(client: Client, value) -> None:
    await client.put("a", value)
    await client.copy("a", "b")
    race(client, lambda: client.delete("b"))
    await client.move("a", "b")
    assert ((await client.get("b")).value, await client.get("a", None)) == (value, None)


@pytest.mark.parametrize(("written", "other"), ["ab", "ba"])
async def test_a_write_during_the_move_of_a_large_value_survives(client: Client, written, other) -> None:
    await client.put("a", LARGE)
    race(client, lambda: client.put(written, "mine"))
    with pytest.raises(PreconditionFailed, match="check both keys"):
        await client.move("a", "b", existing="overwrite")
    assert [(await client.get(key)).value for key in (written, other)] == [b"mine", LARGE]


@both_methods
async def test_a_second_run_finishes_an_interrupted_one(client: Client, method, monkeypatch) -> None:
    def interrupt(done: int, total: int) -> None:
        if done:
            raise InterruptedError

    monkeypatch.setattr(copying, "STEPS_IN_FLIGHT", 1)
    values, call = await fill(client, MANY), getattr(client, method)
    await client.touch("a/00", ttl_s=1000)
    await client.set_prefix_quota("b/", keys_max=MANY)
    with pytest.raises(InterruptedError):
        await call("a/", "b/", prefix=True, on_progress=interrupt)
    assert 0 < (await call("a/", "b/", prefix=True)).keys < MANY
    assert await under(client, "b/") == values


@pytest.mark.parametrize("value", [b"small", LARGE], ids=["small", "large"])
async def test_a_key_that_expires_never_becomes_permanent(client: Client, value, monkeypatch) -> None:
    monkeypatch.setattr(copying, "LEASE_LOOKUPS_MAX", 1)
    await client.put("a", value, ttl_s=1000)
    lease = (await client.get_item("a")).lease
    await client.put("permanent", value)
    for call in (client.copy, client.move):
        with pytest.raises(PreconditionFailed):
            await call("a", "permanent")
    await client.move("a", "b")
    left_ms = (await client.lease(lease))["expires_in_ms"]
    await client.copy("b", "c")
    assert (await client.lease(lease))["keys"] == ["b"]
    assert 500_000 < (await client.lease((await client.get_item("c")).lease))["ttl_ms"] <= left_ms


@both_sizes
async def test_a_held_lock_is_neither_moved_copied_nor_overwritten(client: Client, count) -> None:
    values = await fill(client, count)
    async with client.lock("a/lock", ttl_s=100):
        with pytest.raises(LockHeld):
            await client.move("a/", "b/", prefix=True)
        assert await under(client, "b/") == {}
        with pytest.raises(LockHeld):
            await client.copy("a/00", max(await under(client, "")), existing="overwrite")
        assert (await client.copy("a/", "c/", prefix=True)).skipped == 1
    await client.move("a/", "b/", prefix=True)
    assert await under(client, "b/") == await under(client, "c/") == values


@both_sizes
async def test_quotas_are_checked_first_and_a_rename_needs_no_space(client: Client, count) -> None:
    values = await fill(client, count)
    await client.set_prefix_quota("", keys_max=2 * count - 1)
    for dry_run in (True, False):
        with pytest.raises(OverQuota, match="1 more keys"):
            await client.copy("a/", "b/", prefix=True, dry_run=dry_run)
    assert await under(client, "b/") == {}
    await client.set_prefix_quota("", keys_max=0, bytes_max=0)
    await client.move("a/", "b/", prefix=True)
    assert await under(client, "b/") == values


async def test_a_move_needs_space_for_one_large_value_at_a_time(client: Client) -> None:
    for key, value in {"a/0": b"", "a/1": LARGE, "a/2": LARGE}.items():
        await client.put(key, value)
    await client.set_prefix_quota("", keys_max=3)
    with pytest.raises(OverQuota):
        await client.move("a/", "b/", prefix=True)
    await client.set_prefix_quota("", keys_max=4)
    assert (await client.move("a/", "b/", prefix=True)).keys == 3


async def test_sent_values_are_freed_without_the_garbage_collector(client: Client) -> None:
    await fill(client, MANY)
    gc.disable()
    try:
        await client.move("a/", "freed/", prefix=True)
        kept = [each for each in gc.get_objects(0) if type(each) is Request and b"freed/" in each.body]
    finally:
        gc.enable()
    assert kept == []


async def test_bad_names_change_nothing(client: Client) -> None:
    await fill(client, MANY)
    before = (await client.put("a/" + "z" * 38, "")).revision
    for source, destination, message in [
        ("a/", "a/b/", "overlap"),
        ("a/0", "a/", "overlap"),
        ("a/", "a/", "overlap"),
        ("", "b/", "overlap"),
        ("a/", "bb/", "longer than 40"),
    ]:
        with pytest.raises(BadRequest, match=message):
            await client.move(source, destination, prefix=True)
    with pytest.raises(BadRequest, match="both"):
        await client.move("a/00", "a/00")
    with pytest.raises(NotFound):
        await client.move("c/", "b/", prefix=True)
    with pytest.raises(ValueError, match="existing"):
        await client.move("a/00", "a/01", existing=True)
    assert await client.revision() == before
    assert (await client.move("a/", "b/", prefix=True)).keys == MANY + 1


def test_the_commands_say_what_they_do_and_what_to_pass(raftkv_node) -> None:
    raftkv_node.client.batch(
        [{"key": f"a/{number:02}", "value": str(number)} for number in range(MANY)], lambda _: None
    )
    for line, code, message in [
        ("cp a/ b/", 3, "pass --prefix"),
        ("cp --prefix=a/ b/", 2, "does not take a value.\n"),
        ("cp a/00 a/01", 4, "--overwrite or --skip-existing"),
        ("cp a/00 a/01 --overwrite --dry-run", 0, "a/00 -> a/01 (overwrite)"),
        ("cp a/00 a/01 --skip-existing", 0, "skipped 1"),
        ("mv --prefix a/ a/b/", 2, "overlap"),
        ("mv --prefix a/ b/", 0, "not atomic"),
        ("cp b/01 c -o json", 0, '"atomic":true'),
    ]:
        done = run_text("kv", *line.split())
        assert (done.returncode, message in done.stdout + done.stderr) == (code, True), done
    assert raftkv_node.client.get("c").value == b"1"


def test_the_commands_show_a_keys_expiry(raftkv_node, tmp_path) -> None:
    lease = raftkv_node.client.grant_lease(1000)
    raftkv_node.client.put("session", "x", lease=lease)
    raftkv_node.client.put("config", "x")
    assert 500 < int(run_text("kv", "ttl", "session").stdout) <= 1001
    assert run_text("kv", "ttl", "config").stdout == "none\n"
    assert run_text("kv", "ttl", "missing").returncode == 3
    for command in ("ttl", "get"):
        shown = json.loads(run_text("kv", command, "session", "-o", "json").stdout)
        assert (shown["lease"], shown["expires_in_ms"] > 500_000) == (lease, True)
    stale = json.loads(run_text("kv", "get", "session", "--stale", "-o", "json").stdout)
    assert stale == shown | {"expires_in_ms": None}
    (tmp_path / "saved").write_text(json.dumps(shown) + "\n")
    assert run_text("kv", "import", str(tmp_path / "saved"), "--prefix", "b/").returncode == 0
    assert raftkv_node.client.get("b/session").value == b"x"


def test_the_json_of_an_expiring_key_is_a_valid_batch_line(raftkv_node) -> None:
    def post(line: str) -> int:
        headers = {"Content-Type": "application/x-ndjson"}
        request = urllib_request.Request(f"{raftkv_node.url}/v1/batch", line.encode(), headers)
        with urllib_request.urlopen(request) as response:
            return json.load(response)["status"]

    raftkv_node.client.put("session", "x", ttl_s=1000)
    line = run_text("kv", "get", "session", "-o", "json").stdout
    assert post(line.replace("session", "saved")) == 201
    assert raftkv_node.client.get_item("saved").lease is not None
    assert post('{"key":"new","value":"x","expires_in_ms":1000}') == 400


@pytest.mark.parametrize("names", [("a/1", "b/1"), ("--prefix", "a/", "b/")])
def test_only_overwriting_replaces_the_ttl_of_an_equal_copy(raftkv_node, names) -> None:
    raftkv_node.client.put("a/1", "x", ttl_s=10_000)
    raftkv_node.client.put("b/1", "x", ttl_s=1000)
    assert "unchanged 1" in run_text("kv", "cp", *names).stdout
    assert run_text("kv", "cp", *names, "--overwrite").returncode == 0
    assert int(run_text("kv", "ttl", "b/1").stdout) > 5000


@both_methods
@both_sizes
async def test_a_dry_run_names_each_key_and_only_real_overwrites(client: Client, method, count) -> None:
    values, checked = await fill(client, count), []
    await client.put("b/00", values["00"], content_type="image/png")  # Only its type differs.
    await client.copy("a/01", "b/01")
    done = await getattr(client, method)(
        "a/",
        "b/",
        prefix=True,
        existing="overwrite",
        dry_run=True,
        on_check=lambda *each: checked.append(each),
    )
    names = [name for name in values if method == "move" or name != "01"]
    assert checked == [("a/" + name, "b/" + name, name == "00") for name in names]
    assert (done.keys, done.unchanged) == (len(names), count - len(names))


async def test_large_values_of_one_size_are_told_apart_and_can_be_overwritten(client: Client) -> None:
    await client.put("a", LARGE)
    await client.put("b", LARGE[::-1])
    with pytest.raises(PreconditionFailed):
        await client.move("a", "b")
    done = await client.copy("a", "b", existing="overwrite")
    stored = await client.get("b")
    assert (stored.value, stored.revision, done.atomic) == (LARGE, done.revision, True)


async def test_a_key_is_not_taken_for_moved_under_another_lease(client: Client) -> None:
    for key in "ab":
        await client.put(key, "v", ttl_s=1000)
    lease = (await client.get_item("a")).lease
    await client.move("a", "b", existing="overwrite")
    assert (await client.get_item("b")).lease == lease


@both_sizes
async def test_a_job_is_never_copied_before_its_delay(client: Client, count) -> None:
    await client.queue("a").put("now")
    for _ in range(count):
        await client.queue("a").put("later", delay_s=3600)
    assert (await client.copy("a/", "b/", prefix=True)).keys == 2 * count + 2
    revisions = {item.key: item.create_revision async for item in client.list("b/")}
    for number in range(2, count + 2):
        assert revisions[f"b/taken/{number:012}"] <= revisions[f"b/jobs/{number:012}"]
    assert [job.state async for job in client.queue("b").jobs()] == ["ready", *["delayed"] * count]


@both_sizes
async def test_a_delay_is_skipped_with_its_job(client: Client, count) -> None:
    await client.queue("b").put("own")
    for _ in range(count + 1):
        await client.queue("a").put("later", delay_s=3600)
    assert (await client.copy("a/", "b/", prefix=True, existing="skip")).keys == 2 * count
    assert [job.state async for job in client.queue("b").jobs()] == ["ready", *["delayed"] * count]


@both_methods
async def test_a_delayed_job_that_is_added_meanwhile_stays_at_the_source(client: Client, method) -> None:
    for _ in range(8 * MANY):  # The first write begins before the last page is read.
        await client.queue("a").put("now")
    race(client, lambda: client.queue("a").put("later", delay_s=3600))
    done = await getattr(client, method)("a/", "b/", prefix=True)
    assert [job.value async for job in client.queue("b").jobs()] == [b"now"] * 8 * MANY
    assert [job.state async for job in client.queue("a").jobs()][-1] == "delayed"
    assert bool(done.conflicts) == (method == "move")
