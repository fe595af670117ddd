"""Every reader of the history agrees with a plain copy of each revision, even if its steps are tiny."""

from __future__ import annotations

from itertools import accumulate, groupby, product
from operator import attrgetter
from random import Random

import pytest

from raftkv.kv.glob import Glob
from raftkv.kv.machine import Machine
from raftkv.kv.operations import (
    BeginTerm,
    Compact,
    Delete,
    DeletePrefix,
    EndLease,
    GetRange,
    GrantLease,
    LeasedPut,
    Put,
    Transaction,
)
from raftkv.levels import WITH_OWN_CLAIMS
from raftkv.service import lock_list, lock_queue
from raftkv.service.reads import past, scans
from tests.unit.kv.logs import shrink_steps

LEASES = (1, 2, 10)
LOCKS = (b"a/", b"a/5/", b"a/b/", b"b/", b"c/")
KEYS = [b"a0", b"/1", *(b"%b%x" % pair for pair in product(LOCKS, LEASES))]
RANGES = ((b"", None), (b"a/", b"a0"), (b"a/2", b"b/2"))
CASES = 60


class Store:
    def __init__(self) -> None:
        self.machine, self.rng, self.states = Machine(), Random(1), {}
        self.apply(BeginTerm(10_000, 1 << 30, 1 << 30, 0, cluster_level=WITH_OWN_CLAIMS))
        for lease in LEASES:
            self.apply(GrantLease(1_000, lease))
        for number in range(60):
            self.apply(DeletePrefix(b"a/", 5) if number % 20 == 10 else self.any_write())

    def __call__(self) -> Machine:
        return self.machine

    def any_write(self):
        key, value = self.rng.choice(KEYS), b"%d" % self.rng.randrange(4)
        claim = LeasedPut(key, value, "a/b", lease=int(key[-1:], 16) or 1)
        both = Transaction((), (claim, LeasedPut(self.rng.choice(KEYS), value, lease=2)), ())
        return self.rng.choice((Put(key, value), Delete(key), claim, claim, both))

    def apply(self, command) -> int:
        """Each entry's time is its revision."""
        self.machine.apply(self.machine.applied_index + 1, self.machine.revision + 1, command)
        self.states[self.machine.revision] = self.machine.scan(b"", None, 100)
        return self.machine.revision

    async def write_meanwhile(self) -> None:
        self.apply(self.any_write())

    def any_revision(self) -> int | None:
        return self.rng.choice((None, self.machine.revision - self.rng.randrange(30)))

    def items(self, revision: int | None, start: bytes = b"", end: bytes | None = None) -> list:
        items = self.states[revision or self.machine.revision]
        return [item for item in items if start <= item.key and (end is None or item.key < end)]

    def claims(self, revision: int, lock: bytes) -> list:
        claims = [item for item in self.states[revision] if item.key == b"%b%x" % (lock, item.lease)]
        return sorted(claims, key=attrgetter("create_revision"))


@pytest.fixture
def store(monkeypatch) -> Store:
    shrink_steps(monkeypatch)
    for module, name in (
        (scans, "KEYS_PER_STEP"),
        (scans, "EXAMINED_BYTES_PER_STEP"),
        (past, "STEPS_AT_ONCE"),
        (lock_queue, "STEPS_AT_ONCE"),
        (lock_queue, "HOLDERS_AT_ONCE"),
        (lock_list, "CLAIMS_AT_ONCE"),
    ):
        monkeypatch.setattr(module, name, 2)
    return Store()


def folder(key: bytes) -> bytes | None:
    return key[:4] if key.count(b"/") > 1 else None


def rows_of(items: list, fold, *, descending: bool) -> list[bytes]:
    return sorted({(fold and fold(item.key)) or item.key for item in items}, reverse=descending)


async def no_pause() -> None:
    pass


async def test_a_selection_applies_its_order_filter_and_limit_to_the_whole_range(store: Store) -> None:
    choice = store.rng.choice
    for _ in range(CASES):
        revision, bounds, limit = store.any_revision(), choice(RANGES), choice((0, 1, 3, 99))
        order, descending = (
            choice(("key", "key", "value", "version", "create_revision")),
            choice((False, True)),
        )
        items, read_at = store.items(revision, *bounds), revision or store.machine.revision
        oldest = choice((0, read_at - 9))
        query = GetRange(*bounds, limit, 1, order, descending, mod_revisions=(oldest, 0))
        selection, count = await scans.select(store, query, revision, store.write_meanwhile, None)
        ordered = sorted(items, key=attrgetter(order), reverse=descending)
        assert (
            list(selection.items(keys_only=False))
            == [each for each in ordered if each.mod_revision >= oldest][:limit]
        )
        assert (selection.revision, count) == (read_at, len(items))


async def test_a_scan_in_either_direction_ignores_later_writes_and_says_where_to_go_on(store: Store) -> None:
    choice = store.rng.choice
    for _ in range(CASES):
        revision, (start, end), limit = store.any_revision(), choice(RANGES), choice((1, 4, 99))
        options = {"fold": choice((None, folder)), "descending": choice((False, True))}
        expected = rows_of(store.items(revision, start, end), **options)
        page = await scans.scan(
            store, scans.ScanQuery(start, end, revision, limit, **options), store.write_meanwhile
        )
        assert (page.keys, page.following is None) == (expected[:limit], len(expected) <= limit)
        if page.following:
            rest = (start, page.following) if options["descending"] else (page.following, end)
            assert rows_of(store.items(page.revision, *rest), **options) == expected[limit:]


@pytest.mark.parametrize("examined_bytes", [9, 1_000])
async def test_the_pages_of_a_glob_have_each_match_once(
    store: Store, examined_bytes: int, monkeypatch
) -> None:
    monkeypatch.setattr(scans, "EXAMINED_BYTES_MAX", examined_bytes)
    glob = Glob("**/[1a]")
    matches = [item for item in store.items(None) if glob.matches(item.key)]
    for descending, fold, keys_max, (limit, bytes_max) in product(
        (False, True), (None, folder), (2, 99), ((2, 999), (99, 43))
    ):
        bounds, rows, options = (b"", None), [], {"pause": no_pause, "descending": descending}
        for _ in KEYS:
            examined = await scans.scan(
                store, scans.ScanQuery(*bounds, limit=keys_max, descending=descending), no_pause
            )
            page = await scans.select_matches(
                examined, glob, limit=limit, bytes_max=bytes_max, fold=fold, **options
            )
            assert len(page.keys) <= limit
            assert sum(page.sizes(slice(-1))) < bytes_max
            rows += page.keys
            if page.following is None:
                break
            bounds = (b"", page.following) if descending else (page.following, None)
        assert rows == rows_of(matches, fold, descending=descending)


async def test_the_latest_changes_lie_strictly_between_their_bounds(store: Store) -> None:
    for bounds, after, before in product(RANGES, (None, 9, 10, 11), (None, 30, 31, 32)):
        changes = await past.latest_changes(store.machine, *bounds, 999, 1 << 30, before, after)
        expected = {
            (revision, item.key)
            for revision in range((after or 1) + 1, before or store.machine.revision + 1)
            for item in {*store.items(revision - 1, *bounds)} ^ {*store.items(revision, *bounds)}
        }
        assert sorted(change[:2] for _, change in changes) == sorted(expected)
        assert [unix_ms + 1 for unix_ms, _ in changes] == sorted((at for at, _ in expected), reverse=True)
        sizes = list(accumulate(len(change.old or b"") + len(change.new) for _, change in changes))
        for limits in ((3, 1 << 30), (99, sizes[2]), (99, sizes[1] + 1)):
            assert await past.latest_changes(store.machine, *bounds, *limits, before, after) == changes[:3]


async def test_a_search_finds_the_locks_and_queues_of_one_revision(store: Store) -> None:
    for start, limit in product((b"", b"a/", b"a/\0", b"a/b/"), (1, 2, 9)):
        revision = store.machine.revision
        search = lock_list.LockSearch(store.machine, b"", store.write_meanwhile)
        queues = [(lock, store.claims(revision, lock)) for lock in LOCKS if lock >= start]
        assert [(lock.prefix, {*lock.first}, lock.claims) async for lock in search.locks(start, limit)] == [
            (lock, {*claims[:limit]}, len(claims)) for lock, claims in queues if claims
        ]


@pytest.mark.parametrize("lock", [b"a/", b"b/"])
def test_an_observer_misses_no_holder_until_the_history_is_gone(store: Store, lock: bytes) -> None:
    holders, first = lock_queue.Holders(lock), store.machine.revision
    seen = holders.advance(store.machine)
    for _ in range(200):
        last = store.apply(store.any_write())
    while holders.revision < last:
        seen += holders.advance(store.machine)
    held = [(at, claims[0]) for at in range(first, last + 1) if (claims := store.claims(at, lock))]
    assert seen == [next(same) for _, same in groupby(held, lambda each: each[1])]
    store.apply(DeletePrefix(lock, 99))
    last = store.apply(Compact(store.apply(LeasedPut(lock + b"1", b"", lease=1))))
    assert holders.advance(store.machine) == [(last, store.machine.get(lock + b"1"))]


@pytest.mark.parametrize("expired", [False, True])
async def test_the_history_tells_a_release_from_an_expiry(store: Store, expired: bool) -> None:
    store.apply(GrantLease(1, 7))
    token = store.apply(LeasedPut(b"z/7", b"", lease=7))
    for _ in range(9):
        await store.write_meanwhile()
    assert not await lock_queue.was_released(store.machine, b"z/", token)
    for command in (EndLease(7, expired), Put(b"z/7", b""), Delete(b"z/7"), Compact(token - 1)):
        store.apply(command)
        assert await lock_queue.was_released(store.machine, b"z/", token) is not expired
    assert not await lock_queue.was_released(store.machine, b"y/", token)
