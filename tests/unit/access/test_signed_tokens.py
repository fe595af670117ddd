"""The tokens that nodes sign with the cluster secret: users' sign-ins, and attestations about
certificates."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from raftkv.access.caller import Caller
from raftkv.access.certificates import Attestations, Certificate
from raftkv.access.guard import Guard, Superseded, Unverified, unknown_token
from raftkv.access.issuers import Issuers
from raftkv.access.secret import without_password
from raftkv.access.sign_ins import SignIns
from raftkv.errors import Unauthenticated
from raftkv.kv.operations import users
from raftkv.kv.tokens import User
from raftkv.system.clock import deadline_in
from tests.unit.access.bench import Harness, harness

__all__ = ["harness"]

SECRETS = [b"cluster secret"]
ANNA = replace(without_password("0" * 16, "anna", created_ms=0), hash=b"of the first password")
WEB_TOKEN = "Bearer head.claims.signature"


@pytest.fixture
def guard(harness: Harness) -> Iterator[Guard]:
    harness.run(users.AddUser(False, ANNA))
    yield guard_of(harness, attestations=Attestations(SECRETS), sign_ins=SignIns(SECRETS, ttl_s=10))
    harness.hasher.close()


def guard_of(harness: Harness, **verifiers) -> Guard:
    return Guard(
        lambda: harness.machine.tokens,
        harness.hasher,
        harness.refresh,
        clock=lambda: harness.now,
        **verifiers,
    )


async def identify(guard: Guard, header: str) -> Caller:
    return await guard.identify(header, deadline=deadline_in(60))


def note(*names: str, expires_s: float = 2000, secrets: list[bytes] = SECRETS) -> str:
    return f"Bearer {Attestations(secrets).write(Certificate(names, expires_s))}"


def sign_in(user: User = ANNA) -> str:
    return f"Bearer {SignIns(SECRETS, ttl_s=10).issue(user, now_s=1000)}"


def test_sign_ins_expire_only_on_a_node_with_a_ttl(harness: Harness, guard: Guard) -> None:
    assert guard.expiring_token(ANNA).startswith(f"rkv_{ANNA.id}_")
    assert guard_of(harness, sign_ins=SignIns(SECRETS, ttl_s=0)).expiring_token(ANNA) is None
    assert guard_of(harness).expiring_token(ANNA) is None


async def test_a_sign_in_needs_neither_a_hash_nor_the_leader(harness: Harness, guard: Guard) -> None:
    assert (await identify(guard, sign_in())).expires_s == 1010
    assert (harness.verified, harness.refreshed) == (0, 0)


async def test_a_node_without_the_secret_accepts_no_sign_in(harness: Harness, guard: Guard) -> None:
    for stranger in (guard_of(harness), guard_of(harness, sign_ins=SignIns([b"another"], ttl_s=10))):
        with pytest.raises(Unauthenticated):
            await identify(stranger, sign_in())


async def test_the_secret_alone_signs_in_nobody(harness: Harness, guard: Guard) -> None:
    without_hash = without_password("1" * 16, "bert", created_ms=0)
    harness.run(users.AddUser(False, without_hash))
    token = harness.add_token(("admin", b"")).record  # Its hash is in each backup, but it is no user.

    for forged in (sign_in(without_hash), sign_in(token)):
        with pytest.raises(Unauthenticated):
            await identify(guard, forged)
    assert SignIns(SECRETS, ttl_s=10).expiry_s(ANNA, b"not a sign-in") is None


async def test_a_lagging_node_catches_up_with_a_new_password(harness: Harness, guard: Guard) -> None:
    changed = replace(ANNA, hash=b"of the second password")
    harness.on_refresh = lambda: harness.run(users.SetPassword(False, changed))

    assert (await identify(guard, sign_in(changed))).name == "anna"
    with pytest.raises(Unauthenticated):
        await identify(guard, sign_in(ANNA))


async def test_a_user_who_turns_out_to_be_deleted_is_not_signed_in(harness: Harness, guard: Guard) -> None:
    assert guard.by_id(ANNA.id).name == "anna"
    harness.on_refresh = lambda: harness.run(users.DeleteUser(False, "anna"))

    with pytest.raises(Unauthenticated):
        await identify(guard, sign_in(replace(ANNA, hash=b"another")))
    with pytest.raises(Unauthenticated):
        guard.by_id(ANNA.id)


async def test_a_new_password_ends_a_request_but_names_its_successor(harness: Harness, guard: Guard) -> None:
    watcher = await identify(guard, sign_in())
    harness.run(users.SetPassword(False, replace(ANNA, hash=b"another")))

    with pytest.raises(Superseded) as raised:
        guard.current_rights(watcher)
    assert raised.value.successor is guard.by_id(ANNA.id)
    assert (str(raised.value), raised.value.presented) == (str(unknown_token()), True)


async def test_a_certificate_stands_for_a_user_only_while_that_exists(harness: Harness, guard: Guard) -> None:
    bert = without_password("1" * 16, "bert", created_ms=0)
    harness.on_refresh = lambda: harness.run(users.AddUser(False, bert))  # This node lags.
    assert (await identify(guard, note("bert"))).id == bert.id

    harness.on_refresh = lambda: None
    harness.run(users.DeleteUser(False, "bert"))
    with pytest.raises(Unauthenticated, match="has no token for 'bert'"):
        await identify(guard, note("bert"))
    with pytest.raises(Unauthenticated, match="has no token for a certificate without a name"):
        await identify(guard, note(""))


@pytest.mark.parametrize(("names", "who"), [(("prometheus",), "prometheus"), (("", "other"), "certificate")])
def test_an_unknown_certificate_may_only_monitor_until_it_expires(harness, guard, names, who) -> None:
    monitor = guard.monitor(note(*names))
    assert (monitor.who, monitor.grants) == (who, ())

    harness.now = 2000
    with pytest.raises(Unauthenticated, match="expired"):
        guard.monitor(note(*names))


def test_nothing_else_is_admitted_as_a_monitor(harness: Harness, guard: Guard) -> None:
    for header in (None, sign_in(), note("anna"), note("prometheus", secrets=[b"another"])):
        assert guard.monitor(header) is None
    assert guard_of(harness).monitor(note("prometheus")) is None


@pytest.mark.parametrize("trusts", ["nothing", "attestations", "issuers"])
def test_only_a_token_that_this_node_could_verify_gets_to_wait_for_that(
    harness: Harness, trusts: str
) -> None:
    verifiers = {"attestations": Attestations(SECRETS), "issuers": Issuers({}, audience="raftkv")}
    guard = guard_of(harness, **{kind: each for kind, each in verifiers.items() if kind == trusts})

    for kind, header in (
        ("attestations", note("anna")),
        ("issuers", WEB_TOKEN),
        ("garbage", "Bearer garbage"),
    ):
        with pytest.raises(Unverified if kind == trusts else Unauthenticated):
            guard.caller(header)
