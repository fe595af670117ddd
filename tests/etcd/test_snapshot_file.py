"""etcd's snapshot format: round trips, damaged files, and real etcd at either end."""

import asyncio
import itertools
import os
import random
import shutil
import struct
from collections import defaultdict
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.api.etcd import encoding
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.conversions import key_value
from raftkv.api.etcd.snapshot import bbolt, revision_order
from raftkv.api.etcd.snapshot import file as snapshot_file
from raftkv.errors import ConfigError
from raftkv.kv import record
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Delete, GrantLease, LeasedPut, Put, Transaction, users
from raftkv.kv.tokens import User
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.node.peers.identity import load_or_create
from raftkv.raft.protocol import PROTOCOL
from raftkv.server.main import serve
from raftkv.system.etcd_directory import reject_unrestored
from tests.etcd.peers import Caller, real_etcd
from tests.etcd.snapshot_files import database, etcdctl, machine_of, saved
from tests.support.local_cluster import LocalCluster
from tests.support.seeds import sample

KV, LEASE = "/etcdserverpb.KV/", "/etcdserverpb.Lease/"
EVERYTHING = pb.RangeRequest(key=b"\0", range_end=b"\0")


def test_stale_tokens_do_not_return_from_a_file_that_has_been_through_etcd():
    root = User("1" * 8, "root", (), b"", b"", (0, 0, 0), 0)
    machine = machine_of(
        [users.AddUser(True, root), users.GrantRole(True, "root", "root"), users.SwitchAuth(True, True)]
    )
    data = saved(machine, meanwhile=lambda: machine.tokens.revoke(root, machine.level))
    tokens = snapshot_file.load(data).machine.tokens
    assert (tokens.enabled, tokens.users["root"].roles) == (True, ("root",))

    reader = bbolt.Reader(data)
    buckets = {name: dict(reader.items(name)) for name in (b"key", b"meta", b"raftkvAccess")}
    tokens = snapshot_file.load(database({**buckets, b"members": {b"1": b"{}"}})).machine.tokens
    assert (tokens.enabled, tokens.count) == (False, 0)


sized = st.tuples(st.binary(min_size=1, max_size=4), st.sampled_from([1, 1, 50, 700, 5000]))
blobs = sized.map(lambda pair: pair[0] * pair[1])


@given(
    st.dictionaries(st.binary(min_size=1, max_size=8), st.dictionaries(blobs, blobs, max_size=40), max_size=3)
)
def test_database_round_trips(buckets):
    reader = bbolt.Reader(database(buckets))
    for name, pairs in buckets.items():
        assert list(reader.items(name)) == sorted(pairs.items())


@pytest.mark.interpreted
@pytest.mark.parametrize("seed", range(sample(5)))
def test_keys_are_numbered_by_revision_across_piles_and_batches(seed, monkeypatch):
    for name, size in {"PAGE_RECORDS": 7, "_SAMPLE_STEP": 3, "_SAMPLES_PER_PARTITION": 4}.items():
        monkeypatch.setattr(revision_order, name, size)
    rng = random.Random(seed)

    def puts():
        return [
            Put(b"%d" % rng.randrange(500), rng.randbytes(rng.randrange(300)))
            for _ in range(rng.choice((1, 30)))
        ]

    branches = [[Put(b"gone", b"")], *(puts() for _ in range(40)), [*puts(), Delete(b"gone")]]
    machine = machine_of([Transaction((), tuple(branch), ()) for branch in branches])
    subs = defaultdict(itertools.count)

    def position(revision):
        return struct.pack(">QcQ", revision, b"_", next(subs[revision]))

    items = sorted(machine.scan(b"", None, 1000), key=lambda item: item.mod_revision)
    expected = [(position(item.mod_revision), key_value(item).SerializeToString()) for item in items]
    expected.append((position(machine.revision) + b"t", pb.KeyValue(key=b"gone").SerializeToString()))
    assert list(bbolt.Reader(saved(machine)).items(b"key")) == expected


def test_equal_states_give_equal_files_whatever_the_layout_of_their_blocks():
    machine = machine_of(Put(b"%d" % number, b"") for number in random.Random(1).sample(range(5000), 5000))
    keys, records, _ = machine.items.read(b"", None, 5000)
    before = saved(machine)

    machine.items.clear()
    machine.items.extend(keys, records)

    assert saved(machine) == before


numbers = st.integers(0, 62).flatmap(lambda bits: st.sampled_from([1 << bits, (2 << bits) - 1]))
values = st.sampled_from([0, 1, 127, 128, 20_000]).map(bytes)
records = st.builds(
    record.pack,
    numbers,
    numbers,
    numbers,
    st.just(DEFAULT_CONTENT_TYPE),
    values,
    st.sampled_from([0, 0, 0, 300]),
)


@given(st.dictionaries(blobs, records, max_size=4), st.booleans())
def test_measuring_agrees_with_encoding(pairs, keys_only):
    rows = list(pairs), list(pairs.values())
    messages = encoding.messages(*rows, keys_only=keys_only)
    assert encoding.message_sizes(*rows, keys_only=keys_only) == list(map(len, messages))
    response = pb.RangeResponse(kvs=map(pb.KeyValue.FromString, messages))
    assert encoding.key_values_size(*rows, keys_only=keys_only) == response.ByteSize()


keys = st.binary(min_size=1, max_size=1)


@given(st.lists(st.builds(Put, keys, blobs) | st.builds(Delete, keys), max_size=30))
def test_snapshot_has_the_state_at_its_start(commands):
    machine = machine_of(commands)
    expected = machine.revision, machine.scan(b"", None, 1000)
    data = saved(machine, meanwhile=lambda: machine.apply(1000, 0, Put(b"later", b"x")))
    loaded = snapshot_file.load(data).machine
    assert (loaded.revision, loaded.scan(b"", None, 1000)) == expected


def test_a_key_that_the_last_revision_creates_again_is_in_the_snapshot():
    machine = machine_of([Put(b"a", b"old"), Delete(b"a"), Put(b"a", b"new")])
    loaded = snapshot_file.load(saved(machine)).machine
    assert [item.value for item in loaded.scan(b"", None, 10)] == [b"new"]


def test_damage_anywhere_is_rejected():
    data = saved(machine_of(Put(b"%d" % number, b"x" * 500) for number in range(30)))
    for at in range(0, len(data), 97):
        with pytest.raises(ValueError, match=r"bbolt|hash|page|truncated"):
            snapshot_file.load(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
    for size in (*range(0, len(data) - 32, 512), len(data) - 1):
        with pytest.raises(ValueError, match=r"bbolt|hash|truncated"):
            snapshot_file.load(data[:size])


@pytest.mark.parametrize(
    ("content", "options", "exit_code", "message"),
    [
        (None, [], 2, "there is no snapshot file"),
        (b"", [], 1, "not a usable etcd snapshot"),
        (b'{"kvs": []}', [], 1, "not a bbolt database"),
        (database({b"other": {}}), [], 1, "not one of etcd"),
        (saved(Machine()), ["--to-revision", "3"], 2, "holds one state"),
    ],
    ids=["missing", "empty", "json", "other database", "target"],
)
def test_restore_names_what_is_wrong_with_a_file(tmp_path, content, options, exit_code, message):
    if content is not None:
        (tmp_path / "db").write_bytes(content)
    args = [
        "backup",
        "restore",
        "--from",
        str(tmp_path / "db"),
        "--data-dir",
        str(tmp_path / "data"),
        *options,
    ]
    result = CliRunner().invoke(cli, [*args, "--member", "n1=h:1,http://h:2"])
    assert (result.exit_code, message in result.output) == (exit_code, True), result.output
    assert not (tmp_path / "data").exists()


@pytest.mark.interpreted
def test_members_restored_from_different_files_or_levels_are_different_clusters(tmp_path, monkeypatch):
    def cluster_id(name, value):
        (tmp_path / "db").write_bytes(saved(machine_of([Put(b"key", value)])))
        members = [f"--member=n{n}=h{n}:1,http://h{n}:2" for n in (1, 2, 3)]
        args = [
            "backup",
            "restore",
            "--from",
            str(tmp_path / "db"),
            "--data-dir",
            str(tmp_path / name),
            *members,
        ]
        result = CliRunner().invoke(cli, [*args, "--only", name, "--new-cluster-id", "ab" * 16])
        return result.output.split(": cluster ")[1].split()[0]

    first = cluster_id("n1", b"same")
    assert first == cluster_id("n2", b"same") != cluster_id("n3", b"other")
    shutil.rmtree(tmp_path / "n3")
    monkeypatch.setattr("raftkv.restore.restore.PROTOCOL", PROTOCOL + 1)
    assert cluster_id("n3", b"same") != first


async def contents(port):
    caller = Caller(port)
    try:
        response = await caller.call(KV + "Range", EVERYTHING, pb.RangeResponse)
        request = pb.LeaseTimeToLiveRequest(ID=77, keys=True)
        lease = await caller.call(LEASE + "LeaseTimeToLive", request, pb.LeaseTimeToLiveResponse)
        put = await caller.call(KV + "Put", pb.PutRequest(key=b"new"), pb.PutResponse)
        assert put.header.revision > response.header.revision
        await caller.call(KV + "DeleteRange", pb.DeleteRangeRequest(key=b"new"), pb.DeleteRangeResponse)
        return response.header.revision, (list(response.kvs), lease.grantedTTL, sorted(lease.keys))
    finally:
        await caller.close()


@pytest.mark.needs("etcd", "etcdctl")
async def test_data_moves_from_etcd_to_raftkv_and_back(tmp_path):
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    async with real_etcd(tmp_path / "first") as port:
        caller = Caller(port)
        await caller.call(LEASE + "LeaseGrant", pb.LeaseGrantRequest(ID=77, TTL=3600), pb.LeaseGrantResponse)
        for batch in range(12):
            puts = [
                pb.PutRequest(key=b"\xff%d" % (n * batch), value=os.urandom(n * 40), lease=77 * (n % 9 == 0))
                for n in range(1, 100)
            ]
            unique = {put.key: pb.RequestOp(request_put=put) for put in puts}.values()
            await caller.call(KV + "Txn", pb.TxnRequest(success=unique), pb.TxnResponse)
        await caller.close()
        first_revision, expected = await contents(port)
        assert len(expected[0]) > 300
        await etcdctl("--endpoints", f"127.0.0.1:{port}", "snapshot", "save", tmp_path / "etcd.db")

    port = find_base_port(1)
    args = [
        "backup",
        "restore",
        f"--from={tmp_path}/etcd.db",
        f"--data-dir={tmp_path}/raftkv",
        f"--base-port={port}",
    ]
    result = CliRunner().invoke(cli, [*args, "--nodes=1"])
    assert result.exit_code == 0, result.output
    with LocalCluster(tmp_path / "raftkv", nodes=1, base_port=port) as cluster:
        cluster.start_all()
        await asyncio.to_thread(cluster.wait_ready)
        revision, items = await contents(port)
        assert items == expected
        assert revision >= first_revision + 2
        await etcdctl("--endpoints", f"127.0.0.1:{port}", "snapshot", "save", tmp_path / "raftkv.db")

    await etcdctl("snapshot", "status", tmp_path / "raftkv.db")
    await etcdctl("snapshot", "restore", tmp_path / "raftkv.db", "--data-dir", tmp_path / "second" / "etcd")
    async with real_etcd(tmp_path / "second") as port:
        assert await contents(port) == (revision + 2, expected)


@pytest.fixture
def etcd_directory(tmp_path):
    (tmp_path / "etcd/member/snap").mkdir(parents=True)
    (tmp_path / "etcd/member/snap/db").write_bytes(saved(machine_of([Put(b"key", b"value")]))[:-32])
    return tmp_path / "etcd"


def restore(source, tmp_path, *options):
    args = ["backup", "restore", *options, "--from", str(source), "--data-dir", str(tmp_path / "data")]
    result = CliRunner().invoke(cli, [*args, "--member", "n1=h:1,http://h:2"])
    assert result.exit_code == 0, result.output
    return result.output


async def test_a_node_does_not_found_a_cluster_beside_the_data_of_etcd(etcd_directory):
    directory = etcd_directory.with_name(etcd_directory.name + "-raftkv")
    with pytest.raises(ConfigError, match="Restore a snapshot of it"):
        await serve(SimpleNamespace(join=False, replace_lost=False, data_dir=directory))
    load_or_create(directory, "n1")
    reject_unrestored(directory)


@pytest.mark.parametrize("folder", ["", "member"])
def test_a_node_does_not_start_in_the_data_directory_of_etcd(etcd_directory, folder):
    before = sorted(etcd_directory.rglob("*"))
    with pytest.raises(ConfigError, match=f"raftkv backup restore --from {etcd_directory}/member/snap/db"):
        load_or_create(etcd_directory / folder, "n1")
    result = CliRunner().invoke(cli, ["up", "--data-dir", str(etcd_directory / folder)])
    assert (result.exit_code, "raftkv backup restore --from" in result.output) == (2, True)
    assert sorted(etcd_directory.rglob("*")) == before


def test_the_advice_for_a_node_leads_to_the_data_of_etcd(etcd_directory, tmp_path):
    config, secret, new = tmp_path / "raftkv.toml", tmp_path / "secret", tmp_path / "new"
    secret.write_text("s" * 32)
    members = '["n1=h:1,http://h:2", "n2=h:3,http://h:4"]'
    config.write_text(
        f'name = "n1"\ndata_dir = "{etcd_directory}"\nsecret_file = "{secret}"\nmember = {members}\n'
    )
    refusal = CliRunner().invoke(cli, ["serve", "--check", "--config", str(config)])
    values = {"NEW_DIRECTORY": str(new), "FILE": str(config), "ID": "a" * 32}
    _, *words = refusal.output.split("`")[1].split()
    restored = CliRunner().invoke(cli, [values.get(word, word) for word in words])
    assert " 1 key," in restored.output
    assert load_or_create(new, "n1").identity.cluster


def test_a_node_does_not_start_in_the_directory_of_a_whole_cluster(etcd_directory, tmp_path):
    CliRunner().invoke(
        cli, ["backup", "restore", "--from", str(etcd_directory), "--data-dir", str(tmp_path / "up")]
    )
    with pytest.raises(ConfigError, match="contains a whole cluster"):
        load_or_create(tmp_path / "up", "n1")


def test_a_node_that_already_shares_a_directory_with_etcd_still_starts(etcd_directory, tmp_path):
    stored = load_or_create(tmp_path / "node", "n1")
    (etcd_directory / "member").rename(tmp_path / "node/member")
    assert load_or_create(tmp_path / "node", "n1") == stored


def test_the_data_directory_of_etcd_restores(etcd_directory, tmp_path):
    assert " 1 key," in restore(etcd_directory, tmp_path)


def test_restore_does_not_count_what_it_revokes(tmp_path):
    leased = ((b"lock/7", 7), (b"attached", 7), (b"session", 8))
    commands = [GrantLease(60_000, 7), GrantLease(60_000, 8), Put(b"plain", b"")]
    commands += [LeasedPut(key, b"", lease=lease) for key, lease in leased]
    (tmp_path / "db").write_bytes(saved(machine_of(commands)))
    output = restore(tmp_path / "db", tmp_path)
    assert ", 2 keys, 1 lease" in output
    assert "a lock (1), and the keys attached to them (2)" in output
    assert "WARNING" not in output


@pytest.mark.parametrize("excess", [0, 1])
def test_restore_warns_of_items_that_cannot_be_written_again(tmp_path, excess):
    commands = [Put(b"k" * (4096 + excess), b""), Put(b"large", bytes((3 << 19) + excess))]
    (tmp_path / "db").write_bytes(saved(machine_of(commands)))
    output = restore(tmp_path / "db", tmp_path)
    assert ("keys longer than 4096" in output, "--value-bytes-max" in output) == (excess, excess)


def test_the_key_bucket_is_ordered_by_revision_as_etcd_needs_it():
    """The oldest key is written again, and the last revision both writes and deletes."""
    last = Transaction((), (Put(b"y", b""), Put(b"z", b""), Delete(b"c")), ())
    machine = machine_of([*(Put(key, b"") for key in (b"a", b"b", b"c", b"a")), last])
    reader = bbolt.Reader(saved(machine))

    def position(revision, sub):
        return revision.to_bytes(8, "big") + b"_" + sub.to_bytes(8, "big")

    assert [(at, pb.KeyValue.FromString(item).key) for at, item in reader.items(b"key")] == [
        (position(3, 0), b"b"),
        (position(5, 0), b"a"),
        (position(6, 0), b"y"),
        (position(6, 1), b"z"),
        (position(6, 2) + b"t", b"c"),
    ]
    assert {value for name, value in reader.items(b"meta") if b"Compact" in name} == {position(6, 0)}


def test_leases_keep_their_keys_and_are_never_shortened():
    lease = (1 << 64) - 1  # etcd stores it as -1
    data = saved(machine_of([GrantLease(1001, lease), LeasedPut(b"a", b"", lease=lease), Put(b"b", b"")]))

    loaded, unhashed = snapshot_file.load(data), snapshot_file.load(data[:-32])

    leases = loaded.machine.leases
    assert (leases.get(lease).ttl_ms, leases.keys_of(lease), leases.count) == (2000, [b"a"], 1)
    assert (loaded.verified, unhashed.verified) == (True, False)
    assert loaded.machine.state_hash == unhashed.machine.state_hash


@pytest.mark.parametrize(
    ("level", "through_etcd", "long"), [(6, False, True), (7, False, False), (6, True, False)]
)
def test_a_file_that_an_earlier_release_may_have_restored_gets_long_revisions(
    tmp_path, level, through_etcd, long
):
    data = saved(machine_of([]), level=level)
    if through_etcd:
        meta = dict(bbolt.Reader(data).items(b"meta"))
        data = database({b"key": {}, b"meta": meta, b"members": {b"1": b"{}"}})
    (tmp_path / "db").write_bytes(data)
    assert ("16 digits" in restore(tmp_path / "db", tmp_path)) == long


@pytest.mark.parametrize(("options", "is_short"), [((), True), (("--long-revisions",), False)])
def test_a_file_gets_long_revisions_on_request(tmp_path, monkeypatch, options, is_short):
    allowed = []
    monkeypatch.setattr(
        "raftkv.kv.history.history.History.allow_short_revisions", lambda _: allowed.append(True)
    )
    (tmp_path / "db").write_bytes(saved(machine_of([]), level=7))
    restore(tmp_path / "db", tmp_path, *options)
    assert bool(allowed) == is_short
