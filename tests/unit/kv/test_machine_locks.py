"""Claims of a lock, and the limits and lookups of leases, in the state machine."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftkv.kv.operations import Put, Touch, leases
from raftkv.kv.operations.leases import GrantLease, LeaseEnded, LeaseGranted, LeaseRefused
from raftkv.kv.operations.locks import AbandonLock, ClaimLock
from raftkv.kv.operations.put import LeasedPut, Written
from tests.unit.kv.stored_log import Log

MISSING = LeaseRefused("missing")


@pytest.fixture
def log() -> Log:
    return Log()


def claim(lease: int, waiter: bytes, lock: bytes = b"jobs/b/", value: bytes = b"", **options) -> ClaimLock:
    return ClaimLock(lock + b"%x" % lease, value, lease=lease, ttl_ms=1000, waiter=waiter, **options)


def abandon(claimed: ClaimLock, *, revokes: bool = False) -> AbandonLock:
    return AbandonLock(claimed.key, claimed.lease, claimed.waiter, revokes)


def test_only_the_latest_request_can_abandon_a_waiting_claim(log: Log) -> None:
    log(claim(1, b"holder"))
    first, retry = claim(2, b"first"), claim(2, b"retry")

    assert (log(first), log(retry)) == (Written(3, True), Written(3, False))
    assert (log(abandon(first)), log(abandon(retry))) == (MISSING, LeaseEnded(4, 1))
    assert (log.machine.get(retry.key), log.machine.revision, log.machine.leases.count) == (None, 4, 2)


@pytest.mark.parametrize("neighbour", [b"jobs/a/", b"jobs/b-2/"])
def test_no_request_abandons_a_lock_that_an_earlier_one_may_have_reported(log: Log, neighbour: bytes) -> None:
    log(claim(1, b"older", lock=neighbour))
    first, retry = claim(2, b"first"), claim(2, b"retry")
    log(first)
    log(retry)

    assert log(abandon(first)) == log(abandon(retry, revokes=True)) == MISSING


def test_abandoning_a_claim_with_a_lease_of_its_own_ends_the_lease(log: Log) -> None:
    log(claimed := claim(1, b"waiter"))

    assert (log(abandon(claimed, revokes=True)), log.machine.leases.count) == (LeaseEnded(3, 1), 0)


def test_a_repeated_claim_renews_its_lease_and_replaces_the_value_only_on_request(log: Log) -> None:
    log(claim(1, b"waiter", value=b"old"))
    log.now_ms = 500
    for value, replaces, revision in ((b"new", False, 2), (b"old", True, 2), (b"new", True, 3)):
        assert log(claim(1, b"waiter", value=value, replaces=replaces)) == Written(2, False)
        assert log.machine.get(b"jobs/b/1").mod_revision == revision

    assert log.machine.lease_end_ms(log.machine.leases.get(1)) == 1500


def test_a_claim_needs_a_lease(log: Log) -> None:
    assert log(claim(0, b"waiter")) == log(ClaimLock(b"lock/1", b"", lease=1)) == MISSING


def test_every_way_to_get_a_lease_stops_at_the_limit(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "LEASES_MAX", 1)
    log(Put(b"a", b""))
    assert log(GrantLease(1000, 1)) == LeaseGranted(1, 1000)

    commands = (GrantLease(1000), LeasedPut(b"a", b"", ttl_ms=1), Touch(b"a", ttl_ms=1), claim(2, b"waiter"))
    for command in (*commands, replace(log.upload(b"a"), ttl_ms=1)):
        assert log(command) == LeaseRefused("too_many")
    assert log(Touch(b"a", lease=1)) == Written(3, False)


def test_at_the_limit_only_a_put_removes_a_ttl_as_in_all_releases(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "LEASES_MAX", 1)
    log(LeasedPut(b"a", b"", ttl_ms=1000))

    assert log(Touch(b"a")) == LeaseRefused("too_many")
    assert (log(Put(b"a", b"")), log.machine.leases.count) == (Written(3, False), 0)


@pytest.mark.parametrize("lease", [2, (1 << 64) - 1])
def test_the_keys_of_a_lease_are_told_from_those_of_its_neighbours(log: Log, lease: int) -> None:
    keys = [b"app/%03d/x" % number for number in range(400)]  # more than a block of the table
    for owner, owned in ((1, [b"a"]), (3, [b"z"]), (lease, keys)):
        log(GrantLease(1000, owner))
        for key in owned:
            log(LeasedPut(key, b"", lease=owner))
    table = log.machine.leases

    first, *_, last = table.keys_of(lease)
    assert [table.first_key(lease, start) for start in (b"", last, last + b"\0")] == [first, last, None]
    assert list(table.keys_in_steps(lease, 300)) == [keys[:300], keys[300:]]
    assert [each.id for each in table] == sorted((1, 3, lease))


def test_the_leases_of_locks_are_recognized_by_their_keys(log: Log) -> None:
    negative = (1 << 64) - 10
    for lease, key in ((1, b"plain"), (2, b"lock/1"), (26, b"a/1a"), (26, b"b/1a"), (negative, b"lock/-a")):
        log(GrantLease(1000, lease))
        log(LeasedPut(key, b"", lease=lease))

    assert log.machine.leases.with_locks() == [26, negative]
