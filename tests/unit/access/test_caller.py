"""What key ranges and roles permit, and what a caller inherits."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftkv.access.caller import Caller, KeyRanges
from raftkv.access.secret import without_password
from raftkv.errors import Forbidden
from raftkv.kv.tokens import Grant, Permission, RangeRole, Role
from tests.contract.tokens import make_token

ANNA = replace(without_password("0" * 16, "anna", created_ms=0), roles=("team",))
LETTERS = [b"a", b"b", b"c", b"d", b"e"]
NO_END = b"\0"


def reading(start: bytes, end: bytes) -> Permission:
    return Permission(start, end, reads=True, writes=False)


def team(*ranges: Permission, grants: tuple[Grant, ...] = ()) -> dict[str, Role]:
    return {"team": RangeRole("team", grants, ranges)}


def test_two_ranges_cover_exactly_the_keys_of_either() -> None:
    ranges = list(itertools.combinations([*LETTERS, None], 2))

    def keys(start: bytes, end: bytes | None) -> set[bytes]:
        return {key for key in LETTERS if start <= key and (end is None or key < end)}

    for one, other in itertools.product(ranges, repeat=2):
        permitted = KeyRanges(tuple(reading(start, end or NO_END) for start, end in (one, other)))
        for asked in ranges:
            assert permitted.covers("read", *asked) == (keys(*asked) <= keys(*one) | keys(*other))
            assert not permitted.covers("write", *asked)


def test_an_empty_range_is_covered_only_where_its_start_is() -> None:
    permitted = KeyRanges((reading(b"a", b"c"),))
    assert [permitted.covers("read", key, key) for key in (b"b", b"c")] == [True, False]


@pytest.mark.parametrize(("start", "reads_all"), [(b"\0", True), (b"\1", False)])
def test_a_range_from_the_lowest_key_covers_the_empty_prefix(start: bytes, reads_all: bool) -> None:
    assert Caller(ANNA, team(reading(start, NO_END))).may_all("read", b"") == reads_all


def test_a_user_has_the_grants_of_its_own_roles_only() -> None:
    roles = team(grants=(Grant("read", b"a"),)) | {"other": Role("other", (Grant("read", b"b"),))}
    assert [Caller(ANNA, roles).may("read", key) for key in (b"a", b"b")] == [True, False]


def test_a_request_may_span_a_prefix_and_a_range() -> None:
    anna = Caller(ANNA, team(reading(b"b", b"d"), grants=(Grant("read", b"a"),)))
    anna.check_between("read", b"a", b"d")
    with pytest.raises(Forbidden, match="'a', and in the key ranges of its roles"):
        anna.check_between("read", b"a", b"e")


def test_a_range_makes_a_writer_only_if_it_permits_writes() -> None:
    Caller(ANNA, team(Permission(b"a", b"b", reads=False, writes=True))).check_writes()
    with pytest.raises(Forbidden):
        Caller(ANNA, team(reading(b"a", b"b"))).check_writes()


def test_a_token_without_grants_is_managed_only_by_an_administrator_of_all_keys() -> None:
    """It may have lost a role that belonged to another team."""
    powerless, writer = make_token().record, Caller(make_token(("write", b"")).record)
    assert Caller(make_token(("admin", b"")).record).administers(powerless)
    assert not Caller(make_token(("admin", b"a/")).record).administers(powerless)
    assert not writer.administers(powerless)
    with pytest.raises(Forbidden, match="is not an administrator"):
        writer.check_token(powerless)


def test_a_caller_ends_with_the_caller_of_its_maker() -> None:
    """Otherwise it would keep the expiry and the rate limit of the old one."""
    record, token = make_token(("admin", b"")).record, make_token(("read", b"")).record
    creator = Caller(record)
    caller = Caller(token, creator=creator)
    assert caller.is_equivalent(Caller(token, creator=creator))
    assert not caller.is_equivalent(Caller(token, creator=Caller(record)))


KEYS = st.binary(min_size=1, max_size=3).map(lambda key: bytes(b"ab\xff"[byte % 3] for byte in key))


@given(st.sets(KEYS), st.lists(KEYS, max_size=3), st.lists(st.tuples(KEYS, KEYS).map(sorted), max_size=3))
def test_a_set_of_keys_is_checked_in_one_step_for_each_grant(keys, prefixes, ranges) -> None:
    permissions = (Permission(start, end, reads=False, writes=True) for start, end in ranges if start < end)
    caller = Caller(ANNA, team(*permissions, grants=tuple(Grant("write", prefix) for prefix in prefixes)))
    steps = []

    def first_key_from(start: bytes) -> bytes | None:
        steps.append(start)
        return min((key for key in keys if key >= start), default=None)

    assert caller.may_write_each(first_key_from) == all(caller.may("write", key) for key in keys)
    assert len(steps) <= len(prefixes) + len(ranges) + 1


@pytest.mark.parametrize(("proof_expires_s", "expires_s"), [(5, 5), (20, 10)])
def test_a_proof_of_identity_shortens_a_token_but_never_extends_it(proof_expires_s, expires_s) -> None:
    caller = Caller(make_token(expires_ms=10_000).record)
    assert caller.until(proof_expires_s).expires_s == expires_s
    assert caller.signed_in_until(proof_expires_s).expires_s == expires_s
    assert caller.expires_s == 10
