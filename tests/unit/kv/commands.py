"""Generates commands for the state machine."""

from __future__ import annotations

from hypothesis import strategies as st

from raftkv.kv.operations import (
    Append,
    Command,
    Compare,
    Condition,
    CreateToken,
    Delete,
    DeletePrefix,
    Get,
    Idempotency,
    Increment,
    Put,
    RevokeToken,
    Step,
    Transaction,
)
from raftkv.kv.tokens import Grant, Token
from raftkv.model import DEFAULT_CONTENT_TYPE

Keys = st.integers(0, 30).map(lambda n: b"k%02d" % n) | st.sampled_from([b"k", b"k1", b"\xff", b"k\xff"])
Prefixes = st.sampled_from([b"", b"k", b"k0", b"k1", b"k2", b"\xff", b"none"])
Values = st.binary(max_size=3) | st.integers(-2, 2).map(lambda n: b"%d" % (n + n * 2**62 * 2))
Types = st.sampled_from([DEFAULT_CONTENT_TYPE, "text/plain", "", "ü/x"])
Conditions = st.none() | st.builds(Condition, st.none() | st.integers(0, 20), st.none() | st.booleans())
Keyed = st.none() | st.builds(
    Idempotency,
    st.sampled_from([b"a", b"b", b"c/1", b"c/2", b"c/3", b"d/1"]),
    st.sampled_from([b"1" * 16, b"2" * 16]),
)
Integers = st.sampled_from([1, -1, 5, 2**62, -(2**62), 2**63])


def operations(keyed: st.SearchStrategy[Idempotency | None]) -> st.SearchStrategy[Step]:
    return st.one_of(
        st.builds(Put, Keys, Values, Types, Conditions, st.booleans(), keyed),
        st.builds(Delete, Keys, Conditions, st.booleans(), keyed),
        st.builds(Append, Keys, Values, st.integers(0, 9), Types, Conditions, keyed),
        st.builds(Increment, Keys, Integers, Conditions, keyed),
    )


Compares = st.builds(
    Compare,
    Keys,
    st.sampled_from(["value", "mod_revision", "create_revision", "version", "exists"]),
    st.sampled_from(["==", "!=", "<", ">"]),
    Values | st.integers(0, 5) | st.booleans(),
)
Tokens = st.builds(
    Token,
    st.sampled_from(["a", "b", "c", "d"]),
    st.sampled_from(["ci", "ü"]),
    st.lists(
        st.builds(Grant, st.sampled_from(["read", "write", "admin"]), st.sampled_from([b"", b"k"])),
        max_size=3,
    ).map(tuple),
    st.just(b"salt"),
    st.binary(max_size=2),
    st.just((2, 1, 1)),
    st.just(1),
    st.sampled_from([0, 0, 7]),
    st.integers(0, 2),
)
Branches = st.lists(operations(st.none()) | st.builds(Get, Keys), max_size=5).map(tuple)
Commands: st.SearchStrategy[Command] = st.one_of(
    operations(Keyed),
    st.builds(DeletePrefix, Prefixes, st.integers(-1, 6), Keyed),
    st.builds(Transaction, st.lists(Compares, max_size=2).map(tuple), Branches, Branches, Keyed),
    st.builds(CreateToken, Tokens, st.booleans(), Keyed),
    st.builds(RevokeToken, st.sampled_from(["a", "b", "c", "d"]), Keyed),
)

Anything = st.binary(max_size=40)
AnyInteger = st.integers(-(2**63), 2**64 - 1)
AnyCondition = st.none() | st.builds(Condition, st.none() | AnyInteger, st.none() | st.booleans())
AnyKeyed = st.none() | st.builds(Idempotency, Anything | st.from_regex(rb"[a-c]/[0-9]{1,20}"), Anything)
AnyText = st.text(max_size=20)
AnyOperation = st.one_of(
    st.builds(Put, Anything, Anything, AnyText, AnyCondition, st.booleans(), AnyKeyed),
    st.builds(Delete, Anything, AnyCondition, st.booleans(), AnyKeyed),
    st.builds(Append, Anything, Anything, AnyInteger, AnyText, AnyCondition, AnyKeyed),
    st.builds(Increment, Anything, AnyInteger, AnyCondition, AnyKeyed),
)
AnyCompare = st.builds(
    Compare,
    Anything,
    st.sampled_from(["value", "mod_revision", "create_revision", "version", "exists"]),
    st.sampled_from(["==", "!=", "<", ">"]),
    Anything | st.booleans() | AnyInteger,
)
AnyToken = st.builds(
    Token,
    AnyText,
    AnyText,
    st.lists(st.builds(Grant, st.sampled_from(["read", "write", "admin"]), Anything), max_size=3).map(tuple),
    Anything,
    Anything,
    st.tuples(AnyInteger, AnyInteger, AnyInteger),
    AnyInteger,
    AnyInteger,
    AnyInteger,
    AnyText,
)
AnyBranch = st.lists(AnyOperation | st.builds(Get, Anything), max_size=4).map(tuple)
AnyCommand = st.one_of(
    AnyOperation,
    st.builds(DeletePrefix, Anything, AnyInteger, AnyKeyed),
    st.builds(Transaction, st.lists(AnyCompare, max_size=3).map(tuple), AnyBranch, AnyBranch, AnyKeyed),
    st.builds(CreateToken, AnyToken, st.booleans(), AnyKeyed),
    st.builds(RevokeToken, AnyText, AnyKeyed),
)
