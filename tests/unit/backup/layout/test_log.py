"""The archived log: one history across writers, sealing, lookup, and pruning behind snapshots."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.backup.expiry.pruning import prune_log
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.catalogue import Chain
from raftkv.backup.layout.ranges import Clock, Entry, Head, decode_range, encode_range, object_name
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.layout.stored_log import Addition, StoredLog
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.kv.command import encode_entry
from tests.sim.bucket import MemoryBucket
from tests.unit.snapshot_samples import CLUSTER


def make_entry(index: int) -> Entry:
    return 1 + index // 50, b"\0" + encode_entry(index * 10, [b"entry %d" % index])


class Log:
    """An in-memory archived log. Entries have at least 26 bytes; four make a range, four ranges a section."""

    def __init__(self) -> None:
        self.bucket = MemoryBucket()
        self.store = BackupStore(self.bucket)
        self.store.identify(CLUSTER, None)
        self.archived = StoredLog(self.store, CLUSTER)

    def begin(self, index: int = 1, newest: Newest | None = None) -> Newest:
        return self.archived.begin(newest, index, make_entry(index)[0] if index > 1 else 0)

    def add(self, newest: Newest, last: int) -> Newest:
        first = newest.last + 1
        entries = [make_entry(index) for index in range(first, last + 1)]
        return self.archived.add(newest, Addition(entries, (Clock(first, 5, 5),), as_of_ms=last * 10 + 5))

    def fill(self, last: int, newest: Newest | None = None) -> Newest:
        newest = newest or self.begin()
        for index in range(newest.last + 1, last + 1):
            newest = self.add(newest, index)
        return newest

    def chains(self) -> tuple[Chain, ...]:
        return self.store.catalogue(CLUSTER).log

    def read_from(self, index: int, chain: int = -1) -> list[Entry]:
        return [
            entry
            for segment in self.archived.walk(self.chains()[chain], index, self.archived.newest())
            for entry_index, entry in enumerate(segment.entries, segment.head.first)
            if entry_index > index
        ]

    def sealed(self) -> list[int]:
        """Returns the first indexes of the sealed ranges."""
        return [int(name.split(".")[1]) for name in self.bucket.names("") if name.endswith(".range")]


def entries(first: int, last: int) -> list[Entry]:
    return [make_entry(index) for index in range(first, last + 1)]


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> Log:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 100)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 4)
    return Log()


# --- Encoding --------------------------------------------------------------------------------------------


def make_head(first: int, term: int = 0, **fields: object) -> Head:
    return Head(cluster=CLUSTER, first=first, last=0, base_term=term, previous="", raw_bytes=0, **fields)  # type: ignore[arg-type]


@given(
    payloads=st.lists(st.binary(max_size=40).map(lambda data: b"\1" + data), min_size=1, max_size=20),
    first=st.integers(2, 1 << 40),
    term=st.integers(0, 1 << 40),
)
def test_range_round_trips(payloads: list[bytes], first: int, term: int) -> None:
    original = [(term, payload) for payload in payloads]
    written, data = encode_range(make_head(first, term, clocks=(Clock(first, 7, 9),)), original)
    decoded = decode_range(data)
    assert list(decoded.entries) == original
    assert (decoded.head, decoded.sha256, decoded.bytes) == (written.head, written.sha256, len(data))
    assert (decoded.head.last, decoded.term_at(first - 1)) == (first + len(payloads) - 1, term)
    assert set(decoded.times()) == {(7, 9)}


def test_times_are_log_time_plus_the_entry_clock_offset() -> None:
    clocks = (Clock(10, 1_000, 1_000), Clock(12, 500, 1_000), Clock(13, 500, 500))
    decoded, _ = encode_range(make_head(10, log_time_ms=95, clocks=clocks), [(1, b"\1"), *entries(11, 14)])
    assert list(decoded.times()) == [(1_095, 1_095), (1_110, 1_110), (620, 1_120), (630, 630), (640, 640)]
    assert decoded.head.bounds_ms == (620, 1_120)


def test_any_bit_flip_or_truncation_is_rejected() -> None:
    _, data = encode_range(make_head(7, clocks=(Clock(7, 1, 1),)), entries(7, 9))
    rng = random.Random(4)
    for _ in range(500):
        corrupt = bytearray(data)
        if rng.random() < 0.5:
            corrupt[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        else:
            del corrupt[rng.randrange(len(data)) :]
        with pytest.raises(SnapshotDamaged):
            decode_range(bytes(corrupt))


# --- writing ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("last", [1, 2, 4, 5, 9, 40])
def test_log_is_readable_from_every_index(log: Log, last: int) -> None:
    newest = log.fill(last)
    log.archived.enter_sections()
    reloaded = log.archived.newest()
    assert reloaded is not None
    assert (reloaded.last, reloaded.range.head, reloaded.version) == (last, newest.range.head, newest.version)
    for index in range(1, last + 1):
        assert log.read_from(index) == entries(index + 1, last)
    assert log.fill(last + 3, reloaded).last == last + 3


def test_object_count_is_small_for_any_interval(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 2_000)
    log.fill(200)
    assert len(log.sealed()) <= 3


def test_a_range_has_only_the_clocks_of_its_own_entries(log: Log) -> None:
    newest = log.add(log.begin(), 9)
    assert (log.sealed(), newest.range.entries) == ([2], ())

    newest = log.archived.add(newest, Addition(entries(10, 10), (Clock(10, 900, 900),)))

    assert newest.range.clocks() == (Clock(10, 900, 900),)


def test_concurrent_leaders_write_one_history(log: Log) -> None:
    newest = log.fill(3)
    first = log.add(newest, 9)
    with pytest.raises(StoreFenced):
        log.add(newest, 14)
    reloaded = log.archived.newest()
    assert reloaded is not None
    assert reloaded.last == first.last == 9
    assert log.read_from(1) == entries(2, 9)
    end = log.fill(20, reloaded)
    assert log.read_from(1) == entries(2, end.last)


@pytest.mark.parametrize("extra_entries", [0, 2, -2])
@pytest.mark.parametrize("by_the_next_leader", [False, True])
def test_log_continues_from_a_range_sealed_by_a_crashed_leader(
    log: Log, extra_entries: int, by_the_next_leader: bool
) -> None:
    """It crashed before advancing the register. The next leader has as many entries, more, or fewer."""
    newest = log.fill(30)
    register = f"{CLUSTER}.log"
    before = log.bucket.objects[register]
    crashed = log.add(newest, 36)
    assert log.sealed()[-1] == newest.range.head.first
    log.bucket.objects[register] = before
    reloaded = log.archived.newest() if by_the_next_leader else newest
    assert reloaded is not None
    assert log.read_from(30) == entries(31, crashed.last)
    end = log.add(reloaded, 36 + extra_entries)
    end = log.add(end, 42)
    assert log.read_from(1) == entries(2, end.last)


def test_a_log_of_another_history_is_rejected(log: Log) -> None:
    newest = log.fill(4)
    other = Log()
    other.bucket.objects = dict(log.bucket.objects)
    foreign = Addition([(1, b"\1stranger"), *entries(6, 9)], (Clock(5, 5, 5),))
    other.archived.add(newest, foreign)
    name = next(name for name in other.bucket.names("") if name not in log.bucket.objects)
    log.bucket.objects[name] = other.bucket.objects[name]
    with pytest.raises(StoreUnavailable, match="another cluster runs under the same id"):
        log.add(newest, 9)


def test_both_sides_of_a_gap_are_kept(log: Log) -> None:
    newest = log.fill(7)
    newest = log.fill(130, log.begin(100, newest))
    assert [(chain.first, chain.last) for chain in log.chains()] == [(2, 7), (101, 0)]
    assert log.read_from(1, 0) == entries(2, 7)
    assert log.read_from(100) == entries(101, 130)
    # The next leader's journal begins even later.
    log.fill(205, log.begin(200, newest))
    assert [(chain.first, chain.last) for chain in log.chains()] == [(2, 7), (101, 130), (201, 0)]


def test_chain_started_twice_is_listed_once(log: Log) -> None:
    """The leader that started it crashed before writing anything."""
    newest = log.fill(7)
    log.begin(100, newest)
    log.bucket.objects[f"{CLUSTER}.log"] = encode_range(newest.range.head, newest.range.entries)[1]
    reloaded = log.archived.newest()
    log.fill(130, log.begin(120, reloaded))
    assert [(chain.first, chain.last) for chain in log.chains()] == [(2, 7), (121, 0)]


def test_losing_the_register_loses_no_sealed_range(log: Log) -> None:
    log.fill(23)
    del log.bucket.objects[f"{CLUSTER}.log"]
    reloaded = log.archived.newest()
    assert reloaded is not None
    assert not reloaded.stated
    assert 18 <= reloaded.last <= 23
    log.fill(30, reloaded)
    assert log.read_from(1) == entries(2, 30)


# --- Section bounds --------------------------------------------------------------------------------------


def test_sections_record_the_bounds_of_their_contents(log: Log) -> None:
    log.fill(80)
    log.archived.enter_sections()
    (chain,) = log.chains()
    assert len(chain.sections) >= 3
    first = 2
    for section in chain.sections:
        assert (section.first, section.earliest_ms, section.latest_ms) == (
            first,
            first * 10 + 5,
            section.last * 10 + 5,
        )
        first = section.last + 1
    log.archived.enter_sections()
    assert log.chains() == (chain,)


def test_prune_deletes_only_ranges_entirely_before_the_oldest_snapshot(log: Log) -> None:
    log.fill(7)
    log.fill(160, log.begin(20, log.archived.newest()))
    log.archived.enter_sections()
    before = len(log.sealed())
    for oldest in range(1, 161):
        prune_log(log.store, CLUSTER, oldest)
        if oldest >= 20:
            assert log.read_from(oldest) == entries(oldest + 1, 160)
    assert [chain.last for chain in log.chains()] == [0]
    assert len(log.sealed()) < before / 3
    log.fill(170, log.archived.newest())
    assert log.read_from(160) == entries(161, 170)


def test_interrupted_prune_resumes(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    log.fill(100)
    log.archived.enter_sections()
    remove = log.bucket.remove
    for allowed in (1, 1, 2, 3):
        remaining = allowed

        def remove_some(names: list[str]) -> None:
            nonlocal remaining
            remaining -= 1
            if remaining < 0:
                raise SnapshotMissing("cut")
            remove(names)

        with monkeypatch.context() as patch:
            patch.setattr(log.bucket, "remove", remove_some)
            with pytest.raises(SnapshotMissing, match="cut"):
                prune_log(log.store, CLUSTER, 80)
        assert log.read_from(80) == entries(81, 100)
    prune_log(log.store, CLUSTER, 80)
    (chain,) = log.chains()
    assert min(log.sealed()) == chain.first


def test_catalogue_is_rebuilt_from_the_objects(log: Log, tmp_path: Path) -> None:
    log.fill(7)
    log.fill(130, log.begin(100, log.archived.newest()))
    log.archived.enter_sections()
    before = log.chains()
    del log.bucket.objects[f"{CLUSTER}.catalogue"]
    assert [(chain.first, chain.last) for chain in log.chains()] == [
        (chain.first, chain.last) for chain in before
    ]
    assert log.read_from(100) == entries(101, 130)
    log.fill(140, log.archived.newest())
    log.archived.enter_sections()
    assert log.chains()[-1].sections[: len(before[-1].sections)] == before[-1].sections


def test_an_object_is_named_by_its_first_entry() -> None:
    assert object_name("c", 12) == "c.00000000000000000012.range"


@pytest.mark.parametrize("content", [b"", b"damaged"])
def test_a_catalogue_is_rebuilt_past_an_unreadable_range(log: Log, content: bytes) -> None:
    log.fill(7)
    log.fill(130, log.begin(100, log.archived.newest()))
    log.bucket.write([(object_name(CLUSTER, 2), content)])
    del log.bucket.objects[f"{CLUSTER}.catalogue"]
    assert log.read_from(100) == entries(101, 130)
