"""Runs the isolation test, and checks that it covers every route and finds planted bugs."""

from __future__ import annotations

import pytest

from raftkv.api.pipeline import leases, reader, router
from raftkv.api.pipeline.reader import Reader
from raftkv.kv.operations import Put
from raftkv.kv.prefixes import prefix_end
from tests.isolation.calls import ADMINISTRATIVE, SERVED, WITHOUT_ARGUMENTS, Generator
from tests.isolation.oracle import ForbiddenWrite, Leak, WrongAudit, run
from tests.isolation.teams import TEAMS
from tests.support.seeds import seeds

WITH_ARGUMENTS = sorted(SERVED.keys() - ADMINISTRATIVE - WITHOUT_ARGUMENTS)


def test_every_route_and_rpc_is_covered() -> None:
    """A new route needs a method of `Generator`, or else an entry in `WITHOUT_ARGUMENTS`."""
    generated = {name for name in vars(Generator) if not name.startswith("_")} - {"call"}
    assert generated | WITHOUT_ARGUMENTS == SERVED.keys() - ADMINISTRATIVE


@pytest.mark.parametrize("team", ["prefix", "range", "single-keys"])
async def test_a_sample_of_requests_is_isolated(team: str) -> None:
    await run(TEAMS[team], seeds(1)[0], WITH_ARGUMENTS)


@pytest.mark.slow
@pytest.mark.parametrize("team", TEAMS)
@pytest.mark.parametrize(
    "seed", [*seeds(20)[:1], *(pytest.param(seed, marks=pytest.mark.soak) for seed in seeds(20)[1:])]
)
async def test_teams_are_isolated(team: str, seed: int) -> None:
    await run(TEAMS[team], seed * len(TEAMS) + list(TEAMS).index(team), [*SERVED, *WITH_ARGUMENTS * 6])


@pytest.mark.slow
async def test_the_requests_reach_both_sides_of_each_check() -> None:
    """A generator whose requests are all malformed would pass every other test."""
    always_rejected = {"create_token", "revoke_token", "hand_over_tokens", "rpc_user_get", "rpc_authenticate"}
    never_denied = {"batch", "multiplex", "list_leases", "list_quotas", "grant_lease", "rpc_lease_grant"}
    no_success = set(WITH_ARGUMENTS) - always_rejected
    no_denial = no_success - never_denied
    for seed in range(10):
        if routes := [*(no_success | no_denial)]:
            statuses = await run(TEAMS["prefix"], seed, routes * 4)
            no_success -= {name for name in routes if min(statuses[name]) < 300}
            no_denial -= {name for name in routes if 403 in statuses[name]}
    assert (no_success, no_denial) == (set(), set())


def authorize_the_lock_in_the_path(patch: pytest.MonkeyPatch) -> None:
    """The router misses an encoded `key`, and the handler reads another lock than was authorized."""

    def open_other_lock(self: Reader, prefix: bytes) -> reader.PrefixView:
        used = self._request.query.get("key", prefix[:-1]) + b"/"
        return reader.PrefixView(self._request, reader._ReadPrefix(prefix), used, prefix_end(used))

    patch.setattr(
        router, "query_names", lambda query: [pair.partition(b"=")[0] for pair in (query or b"").split(b"&")]
    )
    patch.setattr(Reader, "prefix", open_other_lock)


def authorize_a_claim_as_its_prefix(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leases, "Put", lambda key, value: Put(key[: key.rindex(b"/") + 1], value))


def measure_forbidden_values(patch: pytest.MonkeyPatch) -> None:
    def value_bytes(self: Reader, key: bytes) -> int:
        item = self._request.service.machine.get(key)
        return 0 if item is None else item.size

    patch.setattr(Reader, "value_bytes", value_bytes)


def describe_any_lease(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Reader, "lease", lambda self, lease: self._request.service.machine.leases.get(lease))


def show_the_order_of_any_lock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reader._ReadLockOrder, "permit", lambda *_: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "team", "route", "violation"),
    [
        (authorize_the_lock_in_the_path, "prefix", "get_lock", (Leak, WrongAudit)),
        (authorize_a_claim_as_its_prefix, "reader-with-single-keys", "take_lock", ForbiddenWrite),
        (authorize_a_claim_as_its_prefix, "prefix", "take_lock", WrongAudit),
        (measure_forbidden_values, "prefix", "multiplex", Leak),
        (describe_any_lease, "prefix", "get_lease", Leak),
        (show_the_order_of_any_lock, "single-keys", "release_lock", Leak),
    ],
)
async def test_a_planted_bug_is_found(monkeypatch, plant, team, route, violation) -> None:
    plant(monkeypatch)
    with pytest.raises(violation):
        await run(TEAMS[team], 1, [route] * 300)
