"""etcd's users and roles in the state machine. `tests/etcd/test_users.py` checks what they permit."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftkv.kv.machine import Machine
from raftkv.kv.operations import CreateToken, DeleteRole, RevokeToken, SetRole, tokens, users
from raftkv.kv.operations.users import (
    AddRole,
    AddUser,
    AuthChanged,
    AuthRefused,
    CompletePassword,
    DeleteUser,
    GrantPermission,
    GrantRole,
    RemoveRole,
    RevokePermission,
    RevokeRole,
    SetPassword,
    SwitchAuth,
)
from raftkv.kv.tokens import REVOKED_WITH_CREATOR, Grant, Permission, Role, User
from tests.unit.kv.tokens import make_token, run

READ_A = Permission(b"a", b"", reads=True, writes=False)


def user(name: str, id: str = "", **fields: object) -> User:
    return replace(User(id or name * 4, name, (), b"", b"", (2, 1, 1), 0), **fields)


@pytest.fixture
def machine() -> Machine:
    """Has authentication enabled, and the users root and alice. alice has the role `reader`."""
    machine = Machine()
    for command in (
        AddUser(True, user("root")),
        AddUser(True, user("alice", bcrypt=b"from etcd")),
        AddRole(True, "root"),
        AddRole(True, "reader"),
        GrantRole(True, "root", "root"),
        GrantRole(True, "alice", "reader"),
        GrantPermission(True, "reader", READ_A),
        SwitchAuth(True, True),
    ):
        assert run(machine, command) == AuthChanged()
    return machine


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (AddUser(False, user("alice", "12345678")), "user_exists"),
        (AddUser(False, user("bob", "root" * 4)), "user_exists"),
        (DeleteUser(False, "root"), "root_is_needed"),
        (DeleteUser(False, "bob"), "no_user"),
        (SetPassword(False, user("bob")), "no_user"),
        (GrantRole(False, "bob", "writer"), "no_user"),
        (GrantRole(False, "alice", "writer"), "no_role"),
        (RevokeRole(False, "root", "root"), "root_is_needed"),
        (RevokeRole(False, "bob", "reader"), "no_user"),
        (RevokeRole(False, "alice", "root"), "role_not_granted"),
        (RevokeRole(False, "root", "reader"), "role_not_granted"),
        (AddRole(False, "reader"), "role_exists"),
        (RemoveRole(False, "root"), "root_is_needed"),
        (RemoveRole(False, "writer"), "no_role"),
        (GrantPermission(False, "writer", READ_A), "no_role"),
        (RevokePermission(False, "writer", b"a", b""), "no_role"),
        (RevokePermission(False, "reader", b"a", b"b"), "permission_not_granted"),
        (RevokePermission(False, "root", b"\0", b"\0"), "permission_not_granted"),
    ],
)
def test_a_refused_command_gives_its_reason_and_changes_nothing(machine: Machine, command, reason) -> None:
    before = machine.state_hash

    assert run(machine, command) == AuthRefused(reason)
    assert machine.state_hash == before


@pytest.mark.parametrize(
    ("limit", "count", "command", "reason"),
    [
        ("TOKENS_MAX", 2, AddUser(False, user("bob")), "too_many_users"),
        ("ROLES_MAX", 2, AddRole(False, "writer"), "too_many_roles"),
        (
            "PERMISSIONS_MAX",
            1,
            GrantPermission(False, "reader", replace(READ_A, key=b"b")),
            "too_many_permissions",
        ),
    ],
)
def test_a_limit_can_be_reached_but_not_exceeded(machine, monkeypatch, limit, count, command, reason) -> None:
    monkeypatch.setattr(users, limit, count)
    assert run(machine, command) == AuthRefused(reason)
    assert run(machine, GrantPermission(False, "reader", replace(READ_A, writes=True))) == AuthChanged()
    monkeypatch.setattr(users, limit, count + 1)
    assert run(machine, command) == AuthChanged()


@pytest.mark.parametrize(
    ("command", "advances"),
    [
        (AddUser(False, user("bob")), 1),
        (DeleteUser(False, "alice"), 1),
        (SetPassword(False, user("alice")), 1),
        (CompletePassword(False, user("alice", bcrypt=b"from etcd", hash=b"hash")), 0),
        (GrantRole(False, "alice", "root"), 1),
        (GrantRole(False, "alice", "reader"), 0),
        (RevokeRole(False, "alice", "reader"), 1),
        (AddRole(False, "writer"), 1),
        (RemoveRole(False, "reader"), 1),
        (RevokePermission(False, "reader", b"a", b""), 1),
        (SwitchAuth(False, True), 0),
        (SwitchAuth(False, False), 1),
    ],
)
def test_the_auth_revision_advances_as_in_etcd(machine: Machine, command, advances: int) -> None:
    before = machine.tokens.state.revision

    assert run(machine, command) == AuthChanged()
    assert (machine.tokens.state.revision, machine.revision) == (before + advances, 0)


def test_authentication_needs_the_user_root_with_the_role_root(machine: Machine) -> None:
    assert run(machine, RevokeToken("root" * 4)) == tokens.TokenRefused("root")
    assert run(machine, DeleteRole("root")) == tokens.TokenRefused("root")
    run(machine, SwitchAuth(False, False))

    assert run(machine, RevokeRole(True, "root", "root")) == AuthChanged()
    assert run(machine, SwitchAuth(True, True)) == AuthRefused("no_root_role")
    assert run(machine, DeleteUser(True, "root")) == run(machine, RemoveRole(True, "root")) == AuthChanged()
    assert run(machine, SwitchAuth(True, True)) == AuthRefused("no_root_user")


def test_a_deleted_user_takes_its_tokens_along(machine: Machine) -> None:
    run(machine, CreateToken(replace(make_token("made"), created_by="alice" * 4 + REVOKED_WITH_CREATOR)))
    run(machine, CreateToken(make_token("other")))
    run(machine, DeleteUser(False, "alice"))

    assert sorted(token.id for token in machine.tokens) == ["other", "root" * 4]


def test_a_first_sign_in_does_not_overwrite_a_newer_password(machine: Machine) -> None:
    first = user("alice", bcrypt=b"from etcd", hash=b"first")
    for source in (replace(first, bcrypt=b"older", hash=b"stale"), first, replace(first, hash=b"second")):
        assert run(machine, CompletePassword(False, source)) == AuthChanged()

    assert machine.tokens.users["alice"].hash == b"first"


def test_a_user_without_a_password_cannot_be_given_one(machine: Machine) -> None:
    run(machine, AddUser(False, user("bob", no_password=True)))
    run(machine, SetPassword(False, user("bob", hash=b"hash")))

    assert machine.tokens.users["bob"].hash == b""


def test_revoking_a_range_also_removes_the_grant_of_that_prefix(machine: Machine) -> None:
    run(machine, SetRole(Role("apps", (Grant("read", b"app/"), Grant("write", b"b"), Grant("operator")))))

    assert run(machine, RevokePermission(False, "apps", b"app/", b"app0")) == AuthChanged()
    assert machine.tokens.roles["apps"].grants == (Grant("write", b"b"), Grant("operator"))
