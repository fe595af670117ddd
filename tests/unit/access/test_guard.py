"""Tokens without a server: permissions, verification, caching and auditing."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict, replace

from raftkv.access import bootstrap, hasher, token_cache
from raftkv.access.audit import DENIALS_PER_SECOND, Audit
from raftkv.access.bootstrap import POLLS_BEFORE_TRANSFER, first_token, make_first_token, why_ignored
from raftkv.access.caller import ANYONE, Caller, TokenBucket
from raftkv.access.certificates import Attestations, Certificate
from raftkv.access.guard import Guard, Unverified
from raftkv.access.hasher import Hasher
from raftkv.access.redaction import REDACTED, Redacting, redacted
from raftkv.access.secret import (
    COST,
    RANDOM_SECRET_COST,
    hash_token,
    hashed,
    is_secret_of,
    new_token,
    split,
    without_password,
)
from raftkv.errors import Forbidden, NoLeader, NotReady, Overloaded, RateLimited, Unauthenticated
from raftkv.kv import tokens
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    Command,
    CreateIdentityToken,
    CreateToken,
    DeleteRole,
    Get,
    RevokeToken,
    SetRole,
    Transaction,
    users,
)
from raftkv.kv.tokens import REVOKED_WITH_CREATOR, Grant, IdentityToken, Permission, Role, Token
from raftkv.model import Applied
from raftkv.server.logs import values_of
from raftkv.system.clock import deadline_in
from tests.contract.tokens import CHOSEN_SECRET_COST, SampleToken, make_token
from tests.unit.access.bench import Harness, harness
from tests.unit.kv.commands import Commands

__all__ = ["harness"]

# --- Token format and hashes -----------------------------------------------------------------------------


def test_new_token_is_well_formed_and_contains_its_id() -> None:
    name, text = new_token()
    parts = split(text)
    assert parts is not None
    assert parts[0] == name
    assert len(parts[1]) == 64
    assert new_token()[1] != text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "x",
        "rkv_",
        "rkv_short_" + "x" * 40,
        "rkv_0123456789abcdef_short",
        "rkv_0123456789ABCDEF_" + "x" * 40,
        "rkv_0123456789abcdef_" + "x" * 257,
        "rkv_0123456789abcdef_" + "x" * 40 + "\n",
        "rkv_0123456789abcdef_" + "é" * 40,
    ],
)
def test_malformed_tokens_are_rejected(text: str) -> None:
    assert split(text) is None


def test_the_hash_is_scrypt_at_its_full_cost() -> None:
    secret, salt = b"secret" * 8, b"salt" * 4
    token = Token("id", "n", (), salt, hashed(secret, salt), COST, 0)
    assert is_secret_of(secret, token)
    assert not is_secret_of(secret + b"x", token)


@pytest.mark.parametrize(
    "cost", [(0, 0, 0), (3, 8, 1), (1 << 30, 8, 1), (-1, 1, 1), (2, 1, 1 << 40), (1 << 70, 1, 1)]
)
def test_invalid_scrypt_cost_matches_no_secret(cost: tuple[int, int, int]) -> None:
    assert not is_secret_of(b"secret", Token("id", "n", (), b"salt", b"", cost, 0))


# --- Permissions -----------------------------------------------------------------------------------------


def caller(*grants: tuple[str, bytes], rate: int = 0) -> Caller:
    return Caller(make_token(*grants, rate=rate).record)


Prefixes = st.sampled_from([b"", b"k", b"k0", b"k1", b"\xff"])
Grants = st.lists(st.tuples(st.sampled_from(["read", "write", "admin"]), Prefixes), max_size=4)


@given(Commands, Grants)
def test_transaction_needs_the_permissions_of_its_parts(
    command: Command, grants: list[tuple[str, bytes]]
) -> None:
    """This covers both branches, and read permission for the compared keys."""
    if not isinstance(command, Transaction):
        return
    requester = caller(*grants)
    parts: list[Command | Get] = [*command.success, *command.failure]
    parts += [Get(compare.key) for compare in command.compare]
    assert permitted(requester, command) == all(permitted(requester, part) for part in parts)


@given(Commands, Grants)
def test_more_grants_never_permit_less(command: Command, grants: list[tuple[str, bytes]]) -> None:
    allowed = permitted(caller(*grants), command)
    for index in range(len(grants)):
        if permitted(caller(*grants[:index], *grants[index + 1 :]), command):
            assert allowed


@given(Commands)
def test_no_grant_permits_nothing_and_an_admin_grant_permits_everything(command: Command) -> None:
    empty = Transaction((), (), ())
    without = command == empty or (isinstance(command, Transaction) and not _accesses_keys(command))
    assert permitted(caller(), command) == without
    assert permitted(caller(("admin", b"")), command)
    assert permitted(ANYONE, command)


def _accesses_keys(transaction: Transaction) -> bool:
    return bool(transaction.compare or transaction.success or transaction.failure)


def permitted(requester: Caller, command: Command | Get) -> bool:
    try:
        command.permit(requester)
    except Forbidden:
        return False
    return True


def test_denial_lists_what_is_permitted() -> None:
    with pytest.raises(Forbidden, match="may not write 'other': it may write only under 'a/' and 'b/'"):
        caller(("write", b"a/"), ("write", b"b/"), ("read", b"")).check_key("write", b"other")
    with pytest.raises(Forbidden, match="may not read 'a/b': it has no read permission"):
        caller(("write", b"a/")).check_key("read", b"a/b")


def test_every_denial_names_what_was_asked_for() -> None:
    admin = caller(("admin", b"a/"))
    for check, wanted in (
        (lambda: admin.check_range("read", b"b/"), "read all keys under 'b/'"),
        (lambda: admin.check_between("write", b"b/1", b"b/3"), "write all keys from 'b/1' to 'b/3'"),
        (lambda: admin.check_between("read", b"a/1", None), "read all keys from 'a/1' on"),
        (lambda: admin.check_between("read", b"b", b"b\0"), "read 'b'"),
        (lambda: admin.check_between("read", b"", None), "read all keys"),
        (lambda: admin.check_key("read", b"b" * 81), f"read '{'b' * 80}…'"),
        (
            lambda: admin.check_token(make_token(("read", b"b/")).record),
            "administer a token with those grants",
        ),
        (caller(("read", b"")).check_writes, "write any key"),
    ):
        with pytest.raises(Forbidden, match=f"may not {wanted}:"):
            check()


async def test_the_first_token_administers_every_key_and_has_the_time_of_its_creation(
    harness: Harness,
) -> None:
    before_ms = int(time.time() * 1000)
    token = await first_token("rkv_12345678_" + "s" * 32, harness.hasher)

    assert before_ms <= token.created_ms <= time.time() * 1000
    assert (token.id, token.lasts, hasher.is_secret_of(b"s" * 32, token)) == ("12345678", True, True)


def test_bucket_holds_one_second_of_tokens_and_refills() -> None:
    bucket = TokenBucket(10)
    for _ in range(10):
        bucket.take(100.0)
    with pytest.raises(RateLimited) as refused:
        bucket.take(100.0)
    assert refused.value.retry_after_s == 1
    bucket.take(100.15)
    with pytest.raises(RateLimited):
        bucket.take(100.15)
    for _ in range(10):
        bucket.take(999.0)
    with pytest.raises(RateLimited):
        bucket.take(998.0)  # a clock that goes back adds nothing


# --- the guard -------------------------------------------------------------------------------------------


def bearer(token: SampleToken) -> str:
    return token.headers["Authorization"]


async def test_concurrent_requests_share_one_token_verification(harness: Harness) -> None:
    token = harness.add_token(("read", b""))
    with pytest.raises(Unverified):
        harness.guard.caller(bearer(token))
    callers = await asyncio.gather(
        *(harness.guard.identify(bearer(token), deadline=deadline_in(60)) for _ in range(20))
    )
    assert {caller.id for caller in callers} == {token.record.id}
    assert harness.guard.caller(bearer(token)) is callers[0]
    assert harness.guard.caller(bearer(token).replace("Bearer", "bearer")) is callers[0]
    assert (harness.verified, harness.refreshed) == (1, 0)


@pytest.mark.usefixtures("frozen_rate_limits")
async def test_a_change_of_other_tokens_costs_no_verification_and_resets_no_rate(harness: Harness) -> None:
    token = harness.add_token(("read", b""), rate=3)
    caller = await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    for _ in range(3):
        harness.guard.check_rate(caller)
    epoch = harness.guard.current()
    other = harness.add_token(("admin", b""))
    harness.guard.current_rights(caller)
    harness.run(RevokeToken(other.record.id))
    assert harness.guard.caller(bearer(token)) is caller
    assert harness.guard.current() is not epoch
    with pytest.raises(RateLimited):
        harness.guard.check_rate(caller)
    assert harness.verified == 1


async def test_role_change_applies_immediately_without_reverification(harness: Harness) -> None:
    harness.add_token(("admin", b""))
    token = harness.add_token(("deployer", b""), ("read", b"own/"))
    caller = await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    for grants, reads in (
        ((Grant("read", b"app/"),), True),
        ((Grant("write", b"app/"),), False),
        ((Grant("admin", b""),), True),
        ((), False),
    ):
        harness.run(SetRole(Role("deployer", grants)))
        caller = harness.guard.current_rights(caller)  # as for a request that has waited
        assert caller is harness.guard.caller(bearer(token))
        assert caller.may("read", b"app/x") is reads
        assert caller.may("read", b"own/x")
    assert harness.verified == 1


@pytest.mark.parametrize("kind", ["token", "identity", "user"])
def test_ten_times_the_tokens_cost_ten_times_as_much(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The work is the number of records that are decoded to create, use and revoke them."""
    decode = Mock(wraps=tokens._token)
    monkeypatch.setattr(tokens, "_token", decode)

    def work(count: int) -> int:
        decode.reset_mock()
        harness, template = Harness(), make_token(("read", b"")).record
        ids = [f"{number:016}" for number in range(count)]
        for token_id in ids:
            token = replace(template, id=token_id)
            if kind == "token":
                harness.run(CreateToken(token))
            elif kind == "identity":
                harness.run(CreateIdentityToken(IdentityToken(**asdict(token), subject=token_id)))
            else:
                harness.run(users.AddUser(False, without_password(token_id, token_id, created_ms=0)))
            assert harness.guard.by_id(token_id).id == token_id
        for token_id in ids:
            assert not harness.machine.tokens.dependents_of(token_id)
            harness.run(RevokeToken(token_id))
        return decode.call_count

    assert 0 < work(300) <= 12 * work(30)


def test_the_callers_of_revoked_tokens_are_dropped(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_cache, "CALLERS_MAX", 4)
    lasting = harness.guard.by_id(harness.add_token(("read", b"")).record.id)
    for _ in range(10):
        harness.run(RevokeToken(harness.guard.by_id(harness.add_token(("read", b"")).record.id).id))
    assert len(harness.guard._cache._callers) <= 4
    assert harness.guard.current_rights(lasting) is lasting


def test_operator_cannot_access_keys_or_grant_access() -> None:
    caller = Caller(make_token(("operator", b"")).record)
    caller.check_operator()
    for check in (
        lambda: caller.check_key("read", b""),
        lambda: caller.check_key("write", b"x"),
        caller.check_writes,
        caller.check_admin,
        caller.check_cluster,
        lambda: caller.check_token(make_token(("operator", b"")).record),
    ):
        with pytest.raises(Forbidden):
            check()


def test_only_an_administrator_of_all_keys_assigns_roles() -> None:
    """A role can be widened later, beyond the prefix of the administrator who assigned it."""
    for role in ("operator", "deployer"):
        record = make_token((role, b"")).record
        assert Caller(make_token(("admin", b"")).record).administers(record)
        assert not Caller(make_token(("admin", b"a/")).record).administers(record)


async def test_cached_state_is_dropped_with_the_token(harness: Harness) -> None:
    harness.add_token(("admin", b""))
    token = harness.add_token(("read", b""))
    caller = await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    harness.guard.current_rights(caller)
    harness.run(RevokeToken(token.record.id))
    with pytest.raises(Unauthenticated):
        harness.guard.current_rights(caller)
    with pytest.raises(Unauthenticated):
        await harness.guard.identify(bearer(token), deadline=deadline_in(60))


def create_as(creator: SampleToken, *grants: tuple[str, bytes], **options: int) -> SampleToken:
    """Creates a token as a limited administrator does."""
    token = make_token(*grants, **options)
    return SampleToken(token.text, replace(token.record, created_by=creator.record.id + REVOKED_WITH_CREATOR))


async def test_token_ends_with_its_creator_and_shares_its_rate(harness: Harness) -> None:
    harness.add_token(("admin", b""))
    creator = harness.add_token(("admin", b"a/"), rate=3, expires_ms=1_002_000)
    child = create_as(creator, ("admin", b"a/"))
    grandchild = create_as(child, ("read", b"a/"), rate=100)
    for token in (grandchild, child):  # in any order
        harness.run(CreateToken(token.record))
    callers = [
        await harness.guard.identify(bearer(token), deadline=deadline_in(60))
        for token in (creator, child, grandchild)
    ]
    for caller in callers:
        caller.bucket.take(5.0)  # type: ignore[union-attr]
    for caller in callers:
        with pytest.raises(RateLimited):
            caller.bucket.take(5.0)  # type: ignore[union-attr]
    assert [token.id for token in harness.machine.tokens.dependents_of(creator.record.id)] == [
        child.record.id,
        grandchild.record.id,
    ]
    harness.now = 1002.0
    with pytest.raises(Unauthenticated, match="expired"):
        harness.guard.current_rights(callers[2])
    harness.now = 1000.0
    harness.run(RevokeToken(creator.record.id))
    for token in (creator, child, grandchild):
        with pytest.raises(Unauthenticated):
            await harness.guard.identify(bearer(token), deadline=deadline_in(60))


async def test_token_permits_no_more_than_its_creator_can_currently_grant(harness: Harness) -> None:
    """One of its creator's roles may have changed."""
    harness.add_token(("admin", b""))
    harness.run(SetRole(Role("deputy", (Grant("admin", b""),))))
    creator = harness.add_token(("deputy", b""))
    child = create_as(creator, ("admin", b""), ("deputy", b""), ("operator", b""), ("read", b"app/x"))
    grandchild = create_as(child, ("write", b"other/"), ("write", b"app/x/"))
    for token in (child, grandchild):
        harness.run(CreateToken(token.record))
        await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    harness.guard.caller(bearer(child)).check_cluster()
    harness.run(SetRole(Role("deputy", (Grant("admin", b"app/"),))))
    assert harness.guard.caller(bearer(child)).grants == (Grant("admin", b"app/"), Grant("read", b"app/x"))
    assert harness.guard.caller(bearer(grandchild)).grants == (Grant("write", b"app/x/"),)
    harness.run(DeleteRole("deputy"))
    assert harness.guard.caller(bearer(child)).grants == harness.guard.caller(bearer(grandchild)).grants == ()


async def test_token_loses_the_key_ranges_of_its_role_when_its_creator_is_narrowed(harness: Harness) -> None:
    harness.run(SetRole(Role("deputy", (Grant("admin", b""),))))
    harness.run(users.AddRole(False, "ranges"))
    harness.run(users.GrantPermission(False, "ranges", Permission(b"x", b"y", reads=True, writes=False)))
    creator = harness.add_token(("deputy", b""))
    child = create_as(creator, ("ranges", b""))
    harness.run(CreateToken(child.record))
    assert (await harness.guard.identify(bearer(child), deadline=deadline_in(60))).may("read", b"x")

    harness.run(SetRole(Role("deputy", (Grant("admin", b"app/"),))))
    assert not harness.guard.caller(bearer(child)).may("read", b"x")


async def test_a_certificate_without_a_token_counts_as_presented(harness: Harness) -> None:
    attestations = Attestations([b"cluster secret"])
    guard = Guard(lambda: harness.machine.tokens, harness.hasher, harness.refresh, attestations=attestations)
    note = attestations.write(Certificate(("stranger",), 1e12))

    with pytest.raises(Unauthenticated, match="has no token for 'stranger'") as raised:
        await guard.identify(f"Bearer {note}", deadline=deadline_in(60))
    assert raised.value.presented


async def test_a_users_note_lasts_as_long_as_the_secret_that_signed_it(harness: Harness) -> None:
    attestations = Attestations([b"old"])
    guard = Guard(lambda: harness.machine.tokens, harness.hasher, harness.refresh, attestations=attestations)
    harness.run(users.AddUser(False, without_password("0" * 16, "anna", created_ms=0)))
    header = f"Bearer {attestations.write(Certificate(('anna',), 1e12))}"
    watcher = await guard.identify(header, deadline=deadline_in(60))

    guard.set_secrets([b"new", b"old"])
    guard.current_rights(watcher)
    assert guard.caller(header) is watcher

    guard.set_secrets([b"new"])
    with pytest.raises(Unauthenticated):
        guard.current_rights(watcher)
    with pytest.raises(Unauthenticated):
        await guard.identify(header, deadline=deadline_in(60))


async def test_same_id_with_another_secret_is_a_different_token(harness: Harness) -> None:
    harness.add_token(("admin", b""))
    token = harness.add_token(("read", b""))
    await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    harness.run(RevokeToken(token.record.id))
    salt = b"another"
    text = f"rkv_{token.record.id}_{'y' * 40}"
    harness.run(
        CreateToken(
            Token(
                token.record.id,
                "n",
                token.record.grants,
                salt,
                hashed(b"y" * 40, salt, RANDOM_SECRET_COST),
                RANDOM_SECRET_COST,
                0,
            )
        )
    )
    with pytest.raises(Unauthenticated):
        await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    assert (await harness.guard.identify(f"Bearer {text}", deadline=deadline_in(60))).name == "n"


async def test_replacing_the_state_machine_invalidates_cached_tokens(harness: Harness) -> None:
    """This happens when a snapshot is installed."""
    token = harness.add_token(("read", b""))
    await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    harness.machine = Machine()
    with pytest.raises(Unauthenticated):
        await harness.guard.identify(bearer(token), deadline=deadline_in(60))


async def test_a_snapshot_with_as_many_changes_of_the_tokens_is_noticed_too(harness: Harness) -> None:
    token = harness.add_token(("read", b""))
    caller = await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    harness.machine = Machine()
    harness.add_token(("read", b""))

    with pytest.raises(Unauthenticated):
        harness.guard.current_rights(caller)


async def test_a_wrong_secret_stays_wrong_only_while_its_record_is_the_same(harness: Harness) -> None:
    harness.add_token(("admin", b""))
    token = make_token(("read", b""))
    harness.run(CreateToken(replace(token.record, hash=b"of another secret")))
    for _ in range(2):
        with pytest.raises(Unauthenticated):
            await harness.guard.identify(bearer(token), deadline=deadline_in(60))
        harness.add_token(("read", b""))
    assert harness.verified == 1

    harness.run(RevokeToken(token.record.id))
    harness.run(CreateToken(token.record))
    assert await harness.guard.identify(bearer(token), deadline=deadline_in(60))


@pytest.mark.parametrize(
    ("header", "presented"), [("Bearer ", False), ("Basic x", False), ("Bearer x", True)]
)
def test_only_a_bearer_token_counts_as_presented(harness: Harness, header: str, presented: bool) -> None:
    with pytest.raises(Unauthenticated) as raised:
        harness.guard.caller(header)
    assert raised.value.presented == presented


async def test_unknown_token_is_looked_up_once_and_never_hashed(harness: Harness) -> None:
    token = make_token(("read", b""))
    for _ in range(5):
        with pytest.raises(Unauthenticated):
            await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    assert (harness.refreshed, harness.verified) == (1, 0)


async def test_lagging_node_catches_up_to_find_a_new_token(harness: Harness) -> None:
    token = make_token(("read", b""))
    harness.on_refresh = lambda: harness.run(CreateToken(token.record))
    assert (await harness.guard.identify(bearer(token), deadline=deadline_in(60))).id == token.record.id


async def test_node_that_cannot_catch_up_rejects_no_token_permanently(harness: Harness) -> None:
    """It may be the only node that has not learned of the token yet."""

    def fail() -> None:
        raise NoLeader("none")

    harness.on_refresh = fail
    known, new = harness.add_token(("read", b"")), make_token(("read", b""))
    assert await harness.guard.identify(bearer(known), deadline=deadline_in(60))
    with pytest.raises(NoLeader):
        await harness.guard.identify(bearer(new), deadline=deadline_in(60))
    harness.on_refresh = lambda: harness.run(CreateToken(new.record))
    assert (await harness.guard.identify(bearer(new), deadline=deadline_in(60))).id == new.record.id


async def test_rejected_token_is_accepted_once_it_is_created(harness: Harness) -> None:
    token = make_token(("read", b""))
    with pytest.raises(Unauthenticated):
        await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    harness.run(CreateToken(token.record))
    assert await harness.guard.identify(bearer(token), deadline=deadline_in(60))


async def test_expiry_uses_the_wall_clock(harness: Harness) -> None:
    token = harness.add_token(("read", b""), expires_ms=1_001_000)
    caller = await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    harness.now = 1000.999
    assert harness.guard.caller(bearer(token)) is caller
    harness.now = 1001.0
    for check in (lambda: harness.guard.caller(bearer(token)), lambda: harness.guard.current_rights(caller)):
        with pytest.raises(Unauthenticated, match="expired"):
            check()


@pytest.mark.parametrize(
    "header", [None, "", "Bearer", "Bearer ", "Basic eA==", "rkv_x", "Bearer x", "Bearer  x y"]
)
async def test_non_bearer_credentials_are_rejected_immediately(harness: Harness, header: str | None) -> None:
    with pytest.raises(Unauthenticated):
        await harness.guard.identify(header, deadline=deadline_in(60))
    assert (harness.refreshed, harness.verified) == (0, 0)


async def test_waiters_and_caches_are_bounded(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_cache, "REMEMBERED_MAX", 10)
    token = harness.add_token(("read", b""))
    await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    for n in range(30):
        with pytest.raises(Unauthenticated):
            await harness.guard.identify(f"Bearer rkv_{token.record.id}_{n:040d}", deadline=deadline_in(60))
    assert len(harness.guard._cache._invalid) == 10
    assert harness.guard.caller(bearer(token))

    harness.hasher._slots.capacity = 5 * hasher.SIGNATURES_PER_HASH
    may_finish = threading.Event()  # A check that finished early would free its slot for a sixth.
    monkeypatch.setattr(hasher, "is_secret_of", lambda *_: not may_finish.wait())
    guesses = [f"Bearer rkv_{token.record.id}_{n:041d}" for n in range(20)]
    checks = [harness.guard.identify(each, deadline=deadline_in(60)) for each in guesses]
    for number, check in enumerate(asyncio.as_completed(checks)):
        if number == 15:
            may_finish.set()
        with pytest.raises(Overloaded if number < 15 else Unauthenticated):
            await check


async def test_guessed_secrets_do_not_lock_out_other_tokens(harness: Harness) -> None:
    """The token with the fewest queued attempts goes next, and gets a slot even if the queue is full."""
    attacked, innocent = harness.add_token(("read", b"")), harness.add_token(("read", b""))
    guesses = [f"Bearer rkv_{attacked.record.id}_{n:040d}" for n in range(200)]
    checks = [
        asyncio.create_task(harness.guard.identify(guess, deadline=deadline_in(60), address="10.0.0.9"))
        for guess in guesses
    ]
    await asyncio.sleep(0)
    for token, address in ((innocent, "10.0.0.9"), (attacked, "10.0.0.1")):
        assert (
            await harness.guard.identify(bearer(token), deadline=deadline_in(60), address=address)
        ).id == token.record.id
    assert not all(check.done() for check in checks), "a valid token must not wait behind the guesses"
    outcomes = await asyncio.gather(*checks, return_exceptions=True)
    assert {type(outcome) for outcome in outcomes} == {Unauthenticated, Overloaded}


async def test_guessed_secrets_use_at_most_a_tenth_of_a_core(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other tokens are not delayed."""
    attacked, innocent = harness.add_token(("read", b"")), harness.add_token(("read", b""))
    elapsed_s = 0.0

    def slow(secret: bytes, token: Token) -> bool:
        nonlocal elapsed_s
        started = time.thread_time()
        while time.thread_time() < started + 0.01:
            pass
        elapsed_s += time.thread_time() - started
        return is_secret_of(secret, token)

    monkeypatch.setattr(hasher, "is_secret_of", slow)
    started = time.monotonic()
    for n in range(4):
        if n == 3:  # The last penalty outlasts the test.
            monkeypatch.setattr(hasher, "PENALTY_FACTOR", 1e6)
        with pytest.raises(Unauthenticated):
            await harness.guard.identify(
                f"Bearer rkv_{attacked.record.id}_{n:040d}", deadline=deadline_in(60)
            )
    assert time.monotonic() - started > 10 * elapsed_s * 3 / 4  # the pause after the last one doesn't count
    waiting = asyncio.create_task(
        harness.guard.identify(f"Bearer rkv_{attacked.record.id}_{4:040d}", deadline=deadline_in(60))
    )
    await asyncio.sleep(0)
    assert await harness.guard.identify(bearer(innocent), deadline=deadline_in(60))
    assert waiting.cancel()
    await asyncio.wait([waiting])


async def test_no_retained_state_contains_the_token(harness: Harness) -> None:
    token = harness.add_token(("read", b""))
    await harness.guard.identify(bearer(token), deadline=deadline_in(60))
    secret = token.text.rpartition("_")[2]
    assert secret not in repr(vars(harness.guard))
    assert secret not in repr(list(harness.machine.tokens))


# --- The bootstrap token ---------------------------------------------------------------------------------


async def test_bootstrap_token_is_created_once_across_leaders(monkeypatch: pytest.MonkeyPatch) -> None:
    machine, text = Machine(), new_token()[1]
    proposals: list[CreateToken] = []
    failures = [NoLeader("lost"), None]

    async def propose(command: CreateToken) -> Applied:
        proposals.append(command)
        failure = failures.pop(0)
        if failure is not None:
            raise failure
        return machine.apply(machine.applied_index + 1, 0, command)

    requests = 0

    async def request_leadership() -> None:
        nonlocal requests
        requests += 1

    monkeypatch.setattr("raftkv.access.bootstrap.POLL_S", 0.001)
    leads = iter([False] * 50 + [True])

    async def run(is_leader: Callable[[], bool], submit: Callable[[CreateToken], Awaitable[Applied]]) -> None:
        hasher = Hasher()
        async with asyncio.timeout(20):
            await make_first_token(
                text,
                hasher=hasher,
                machine=lambda: machine,
                leads=is_leader,
                propose=submit,
                request_leadership=request_leadership,
                audit=Audit(),
            )
        hasher.close()

    await run(lambda: next(leads, True), propose)
    assert len(proposals) == 2
    assert requests > 0, "otherwise a leader without a bootstrap token would block the others"
    assert all(proposal.only_first for proposal in proposals)
    (token,) = machine.tokens
    assert token.is_root
    parts = split(text)
    assert parts is not None
    assert is_secret_of(parts[1], token)
    await run(lambda: True, propose)  # one exists, so nothing is proposed
    assert len(proposals) == 2


@pytest.mark.parametrize("leads", [False, True])
async def test_only_a_follower_asks_to_lead_and_only_now_and_then(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, leads: bool
) -> None:
    polls, asked_after = [], []

    async def sleep(seconds: float) -> None:
        polls.append(seconds)
        if len(polls) == 2 * POLLS_BEFORE_TRANSFER + 1:
            harness.add_token(("admin", b""))

    async def propose(_: CreateToken) -> Applied:
        raise NoLeader("lost")

    async def request_leadership() -> None:
        asked_after.append(len(polls) + 1)

    monkeypatch.setattr(bootstrap, "asyncio", SimpleNamespace(sleep=sleep))
    await make_first_token(
        f"scrypt:12345678:{'0' * 32}:{'0' * 64}",
        hasher=harness.hasher,
        machine=lambda: harness.machine,
        leads=lambda: leads,
        propose=propose,
        request_leadership=request_leadership,
        audit=Audit(),
    )
    assert asked_after == ([] if leads else [POLLS_BEFORE_TRANSFER, 2 * POLLS_BEFORE_TRANSFER])


@pytest.mark.parametrize("form", ["rkv_12345678_" + "s" * 32, f"scrypt:12345678:{'0' * 32}:{'0' * 64}"])
@pytest.mark.parametrize(
    ("token_id", "name", "creator", "is_restored", "cause"),
    [
        ("12345678", "bootstrap", "", True, ""),
        ("12345678", "rotated", "87654321", True, ""),
        ("87654321", "bootstrap", "", True, "restored"),
        ("87654321", "bootstrap", "", False, "another one"),
        ("87654321", "rotated", "12345678", False, ""),
        ("87654321", "bootstrap", "12345678", False, ""),
    ],
)
def test_a_bootstrap_token_is_reported_only_if_the_cluster_has_ignored_it(
    form: str, token_id: str, name: str, creator: str, is_restored: bool, cause: str
) -> None:
    table = tokens.TokenTable()
    table.set(tokens.Token(token_id, name, (), b"", b"", COST, created_ms=0, created_by=creator))
    reason = why_ignored(form, table, is_restored=is_restored)
    assert cause in reason
    assert bool(reason) == bool(cause)


async def test_a_hashed_first_token_accepts_its_secret(harness: Harness) -> None:
    token = await first_token(hash_token("rkv_12345678_" + "s" * 32), harness.hasher)
    assert (token.id, token.is_root, is_secret_of(b"s" * 32, token)) == ("12345678", True, True)


@pytest.mark.parametrize("is_first", [True, False])
async def test_bootstrap_token_is_audited_only_if_created(
    is_first: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftkv.audit")
    machine, hasher = Machine(), Hasher()

    async def propose(command: CreateToken) -> Applied:
        if not is_first:  # An earlier leader's proposal is applied before this one.
            machine.apply(1, 0, CreateToken(await first_token(new_token()[1], hasher), only_first=True))
        return machine.apply(machine.applied_index + 1, 0, command)

    await make_first_token(
        new_token()[1],
        hasher=hasher,
        machine=lambda: machine,
        leads=lambda: True,
        propose=propose,
        request_leadership=lambda: pytest.fail("the node leads already"),
        audit=Audit(),
    )
    hasher.close()
    assert ('what="first token"' in caplog.text) == is_first


# --- Auditing and redaction ------------------------------------------------------------------------------


def test_denials_are_logged_at_a_bounded_rate_per_caller(caplog: pytest.LogCaptureFixture) -> None:
    now = 5.0
    audit = Audit(lambda: now)

    def last() -> str:
        return caplog.records[-1].getMessage()

    for _ in range(100):
        audit.denied("-", "GET /v1/kv/{key}", Forbidden("x"), "r")
    assert len(caplog.records) == DENIALS_PER_SECOND
    audit.denied("id:n", "GET /v1/kv/{key}", Unauthenticated("x", presented=True), "r-1")
    assert last() == (
        'denied who=id:n what="GET /v1/kv/{key}" code=unauthenticated request_id=r-1 suppressed=0'
    )
    now = 6.0
    audit.denied("-", "GET /v1/kv/{key}", Forbidden("x"), "r-2")
    assert last().endswith(f"request_id=r-2 suppressed={100 - DENIALS_PER_SECOND}")
    assert audit.denials == {"forbidden": 101, "unauthenticated": 1}


def test_admin_actions_are_always_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftkv.audit")
    audit = Audit(lambda: 5.0)
    for _ in range(50):
        audit.done("id:n", "POST /v1/tokens", status=201, revision=7, request_id="r", target="t")
    assert len(caplog.records) == 50
    assert caplog.records[0].getMessage() == (
        'admin_action who=id:n what="POST /v1/tokens" status=201 revision=7 request_id=r target=t'
    )
    assert values_of(caplog.records[0])["target"] == "t"  # separate fields in JSON
    audit.done("id:n", "POST /v1/snapshots", status=202, revision=7, request_id="r")
    assert caplog.messages[-1].endswith("status=202 revision=7 request_id=r")
    assert audit.actions == 51


SECRET = b"0123456789abcdef0123456789abcdef"
TOKEN = f"rkv_{'5e' * 8}_{'7a' * 32}"
KEY = "-----BEGIN PRIVATE KEY-----\nMIGHAgEA\n-----END PRIVATE KEY-----"


@pytest.mark.parametrize(
    "text",
    [
        f"header {TOKEN}",
        f"{{'Authorization': 'Bearer {TOKEN}'}}",
        "Authorization: bearer 0123456789abcdef0123456789abcdef",
        f"secret={SECRET.decode()} end",
        f"{SECRET!r}",
        f"in hex {SECRET.hex()}",
        f"key {KEY} end",
    ],
)
def test_secrets_are_redacted_from_log_lines(text: str) -> None:
    formatter = Redacting(logging.Formatter("%(message)s"), [SECRET])
    record = logging.LogRecord("x", logging.INFO, "", 0, "%s", (text,), None)
    line = formatter.format(record)
    assert REDACTED in line
    for secret in (TOKEN.rpartition("_")[2], SECRET.decode(), SECRET.hex(), "MIGHAgEA"):
        assert secret not in line


def test_secrets_are_redacted_from_tracebacks() -> None:
    formatter = Redacting(logging.Formatter("%(message)s"), [])
    try:
        raise ValueError(f"bad header: {TOKEN}")
    except ValueError as error:
        info = (type(error), error, error.__traceback__)
    line = formatter.format(logging.LogRecord("x", logging.ERROR, "", 0, "failed", (), info))
    assert TOKEN.rpartition("_")[2] not in line
    assert f"rkv_{TOKEN.split('_')[1]}_{REDACTED}" in line
    assert "Traceback" in line


def test_other_lines_are_unchanged() -> None:
    text = 'role_changed node=n1 term=7 role=leader what="PUT /v1/kv/{key}" rkv_x bearer'
    assert redacted(text, [SECRET.decode()]) == text


async def test_an_attempt_after_a_wrong_secret_runs_even_if_the_timer_fires_early(monkeypatch) -> None:
    loop, hasher, record = asyncio.get_running_loop(), Hasher(), make_token(cost=CHOSEN_SECRET_COST).record
    monkeypatch.setattr("raftkv.access.hasher.PENALTY_FACTOR", 1e12)
    timers = []

    def call_later(seconds, callback):
        timers.append(callback)
        return loop.call_soon(lambda: None)

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: PatchedLoop(loop, call_later))
        assert not await hasher.verify(b"wrong", record, "client")
    second = asyncio.create_task(hasher.verify(b"wrong", record, "client"))
    await asyncio.sleep(0)
    timers[0]()
    assert not await asyncio.wait_for(second, 60)
    hasher.close()


class PatchedLoop:
    """Wraps the event loop with a different `call_later`."""

    def __init__(self, loop, call_later) -> None:
        self._loop, self.call_later = loop, call_later

    def __getattr__(self, name):
        return getattr(self._loop, name)


async def test_a_leader_that_does_not_respond_makes_an_unknown_token_a_retryable_error(
    harness: Harness,
) -> None:
    guard = Guard(lambda: harness.machine.tokens, harness.hasher, asyncio.Event().wait)

    with pytest.raises(NotReady, match="did not confirm in time"):
        await guard.identify(bearer(make_token(("read", b""))), deadline=deadline_in(0))
    await guard.close()
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_a_token_that_is_revoked_while_it_is_verified_is_not_accepted(harness: Harness) -> None:
    token = harness.add_token(("read", b""))
    identifying = asyncio.create_task(harness.guard.identify(bearer(token), deadline=deadline_in(60)))
    # One turn of the loop starts the verification, and the next one hands it to the thread.
    for _ in range(2):
        await asyncio.sleep(0)
    harness.run(RevokeToken(token.record.id))

    with pytest.raises(Overloaded, match="try again"):
        await identifying
    with pytest.raises(Unauthenticated):
        await harness.guard.identify(bearer(token), deadline=deadline_in(60))
