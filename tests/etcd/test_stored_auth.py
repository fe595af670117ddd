"""Users, roles and passwords move to and from etcd in snapshot files."""

import asyncio
import subprocess
from contextlib import asynccontextmanager

import bcrypt
import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.access import secret
from raftkv.api.etcd import errors
from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.snapshot import bbolt, stored_auth
from raftkv.api.etcd.snapshot import file as snapshot_file
from raftkv.kv.machine import Machine
from raftkv.kv.operations import SetRole, users
from raftkv.kv.tokens import PERMISSIONS_MAX, TOKENS_MAX, Grant, Permission, Role, User
from tests.contract.tokens import make_token
from tests.etcd.peers import ETCD, real_etcd
from tests.etcd.programs import newest
from tests.etcd.snapshot_files import database, etcdctl, machine_of, saved
from tests.etcd.users import (
    ANONYMOUS,
    DENIED,
    Client,
    fast_passwords,  # noqa: F401
    new_user,
)
from tests.support.local_cluster import LocalCluster

WRONG_PASSWORD = (Code.INVALID_ARGUMENT, errors.WRONG_PASSWORD)
LONG_PASSWORD = "ä" * 50  # longer than the 72 bytes that bcrypt reads


@asynccontextmanager
async def connected(port):
    client = Client(port)
    try:
        yield client
    finally:
        await client.close()


async def check_access(client):
    client.use(None)
    assert await client.put(b"b") == ANONYMOUS
    assert await client.auth("Authenticate", name="alice", password="root-password") == WRONG_PASSWORD
    assert isinstance(await client.auth("Authenticate", name="service", password=""), tuple)
    await client.sign_in("alice")
    assert (await client.put(b"b"), await client.put(b"d")) == (None, DENIED)
    await client.sign_in("root")
    assert (await client.do("UserGet", name="alice")).roles == ["admin"]


@pytest.mark.needs("etcd", "etcdctl")
@pytest.mark.parametrize("release", ["installed", pytest.param("newest", marks=pytest.mark.soak)])
async def test_users_move_from_etcd_to_raftkv_and_back(tmp_path, release):
    program = ETCD if release == "installed" else await asyncio.to_thread(newest, "etcd")
    root = "--user=root:root-password"
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    async with real_etcd(tmp_path / "first", program) as port, connected(port) as client:
        await client.add_users()
        await client.do("UserAdd", name="service", options=pb.UserAddOptions(no_password=True))
        await client.do("AuthEnable")
        await check_access(client)
        await etcdctl(root, f"--endpoints=127.0.0.1:{port}", "snapshot", "save", tmp_path / "etcd.db")

    base = find_base_port(2)
    restore = [
        "backup",
        "restore",
        f"--from={tmp_path}/etcd.db",
        f"--data-dir={tmp_path}/raftkv",
        f"--base-port={base}",
    ]
    result = CliRunner().invoke(cli, [*restore, "--nodes=2"])
    assert "authentication is enabled, with 3 users" in result.output
    with LocalCluster(tmp_path / "raftkv", nodes=2, base_port=base) as cluster:
        cluster.start_all()
        await asyncio.to_thread(cluster.wait_ready)
        async with connected(base) as one, connected(base + 10) as other:
            assert len(set(await asyncio.gather(one.sign_in("alice"), other.sign_in("alice")))) == 1
            await check_access(other)
            await other.do("UserAdd", name="new", password=LONG_PASSWORD)
        await etcdctl(root, f"--endpoints=127.0.0.1:{base}", "snapshot", "save", tmp_path / "raftkv.db")

    restore = ["snapshot", "restore", f"{tmp_path}/raftkv.db", f"--data-dir={tmp_path}/second/etcd"]
    if release == "installed":
        await etcdctl(*restore)
    else:
        await asyncio.to_thread(lambda: subprocess.run([newest("etcdutl"), *restore], check=True))
    async with real_etcd(tmp_path / "second", program) as port, connected(port) as client:
        await check_access(client)
        await client.sign_in("new", LONG_PASSWORD)


def test_the_copy_of_a_cluster_that_requires_tokens_is_not_open(tmp_path):
    machine = machine_of([users.AddUser(True, new_user("root", "1" * 8, "not an administrator"))])
    (tmp_path / "db").write_bytes(saved(machine, tokens_required=True))
    in_etcd = stored_auth.load(bbolt.Reader((tmp_path / "db").read_bytes()))
    assert (in_etcd.enabled, in_etcd.users["root"].roles, in_etcd.users["root"].bcrypt) == (
        True,
        ("root",),
        b"",
    )
    machine.tokens.set(make_token(("admin", b"")).record)
    assert snapshot_file.load(saved(machine, tokens_required=True)).machine.tokens.closes_cluster


@pytest.mark.parametrize(
    ("bucket", "records", "message"),
    [
        (b"authUsers", [pb.StoredUser(name="a", password=b"plain")], "password of the user 'a'"),
        (b"authUsers", [pb.StoredUser(name="a", password=b"$2a$31$" + b"." * 53)], "cost of 4 to 16"),
        (b"authUsers", [pb.StoredUser(name=str(n)) for n in range(TOKENS_MAX + 1)], "1001 users"),
        (
            b"authRoles",
            [pb.StoredRole(name="a", permissions=[{"key": b"k"}] * (PERMISSIONS_MAX + 1))],
            "the role 'a' has 257 permissions",
        ),
    ],
    ids=["not bcrypt", "too slow", "too many users", "too many permissions"],
)
def test_a_file_is_rejected_if_its_users_would_be_lost(bucket, records, message):
    stored = {record.name.encode(): record.SerializeToString() for record in records}
    with pytest.raises(ValueError, match=message):
        snapshot_file.load(database({b"key": {}, b"meta": {}, bucket: stored}))


def test_a_first_sign_in_does_not_undo_a_new_password():
    imported = secret.with_bcrypt(new_user("a", "1" * 8, ""), bcrypt.hashpw(b"old", bcrypt.gensalt(4)))
    changed = secret.with_bcrypt(imported, bcrypt.hashpw(b"new", bcrypt.gensalt(4)))
    machine = Machine()
    for command in (
        users.AddUser(True, imported),
        users.SetPassword(True, changed),
        users.CompletePassword(False, secret.completed(imported, "old")),
    ):
        assert command.apply(machine, 1) == users.AuthChanged()
    assert machine.tokens.users["a"] == changed


def test_etcds_own_buckets_carry_every_user_role_and_permission():
    ranges = [Permission(b"a", b"", True, False), Permission(b"b", b"\0", False, True)]
    machine = machine_of(
        [
            users.AddUser(True, new_user("root", "1" * 8, "x")),
            users.AddUser(True, User("2" * 8, "service", (), b"", b"", (0, 0, 0), 0, no_password=True)),
            users.AddRole(True, "ranges"),
            *(users.GrantPermission(True, "ranges", permission) for permission in reversed(ranges)),
            SetRole(Role("prefixes", (Grant("write", b"app/"), Grant("read", b""), Grant("operator")))),
            *(users.GrantRole(True, "root", role) for role in ("root", "ranges")),
            users.SwitchAuth(True, True),
        ]
    )

    loaded = stored_auth.load(bbolt.Reader(saved(machine)))

    assert (loaded.enabled, loaded.state.revision) == (True, machine.tokens.state.revision)
    assert {name: (user.roles, user.bcrypt, user.no_password) for name, user in loaded.users.items()} == {
        "root": (("ranges", "root"), machine.tokens.users["root"].bcrypt, False),
        "service": ((), b"", True),
    }
    assert {name: list(role.permissions) for name, role in loaded.roles.items()} == {
        "ranges": ranges,
        "prefixes": [Permission(b"\0", b"\0", True, False), Permission(b"app/", b"app0", False, True)],
    }
