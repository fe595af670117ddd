"""Single steps on the backups of one store, and the requests that they save."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftkv.backup.buckets.timeouts import ObjectUnreadable
from raftkv.backup.comparison import Comparison, StoreContents
from raftkv.backup.expiry.restorable import raise_floor
from raftkv.backup.expiry.retention import Newest
from raftkv.backup.layout import stored_log
from raftkv.backup.layout.catalogue import Catalogue, Chain, Section
from raftkv.backup.layout.damage import Damage, Extent
from raftkv.backup.layout.ranges import object_name
from raftkv.backup.layout.uploads import Pin
from raftkv.backup.repair.backups import AnyCopy, StoredBackups, _may_have, scheduled_sizes
from raftkv.errors import StoreFenced
from raftkv.storage.snapshot import store as snapshot_store
from tests.unit.backup.repair.damage import spoil
from tests.unit.backup_samples import CLUSTER, TIME_MS, Source


@pytest.fixture(autouse=True)
def short_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 200)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 2)


@pytest.fixture
def own(tmp_path: Path) -> Source:
    return Source(tmp_path / "own")


@pytest.fixture
def other(tmp_path: Path) -> Source:
    return Source(tmp_path / "other")


@pytest.fixture
def backups(own: Source) -> StoredBackups:
    return StoredBackups(own.store, CLUSTER)


def lose_ranges(source: Source, *firsts: int) -> None:
    source.memory.remove(object_name(CLUSTER, first) for first in firsts)


def lose_snapshot(source: Source, chunks: slice = slice(None)) -> Damage:
    (upload,) = source.snapshots.catalogue().snapshots
    for number in range(upload.chunks)[chunks]:
        source.memory.remove(upload.chunk_objects(number))
    source.snapshots.verify(upload.snapshot)
    (damage,) = source.snapshots.catalogue().damage
    return damage


@pytest.mark.parametrize(
    ("recent", "whole", "lost"),
    [(False, False, ()), (True, False, ((18, 21),)), (False, True, ((2, 5), (18, 21)))],
)
def test_the_log_is_read_only_as_far_as_asked(own, backups, recent: bool, whole: bool, lost) -> None:
    own.archive(5, 9, 13, 17, 21, 25, 29)
    own.archived.enter_sections()
    own.publish(17)
    lose_ranges(own, 2, 18)

    backups.verify_unlisted(own.memory.objects, recent_log=recent, whole_log=whole)

    assert own.snapshots.catalogue().lost == lost


@pytest.mark.parametrize("log", [(), (Chain(10),)])
def test_a_range_that_was_pruned_meanwhile_is_no_loss(own, backups, log: tuple[Chain, ...]) -> None:
    own.store.change(CLUSTER, lambda known: replace(known, log=log))

    backups._verify_log(Extent(2, 9))

    assert own.snapshots.catalogue().lost == ()


def test_the_schedule_has_each_section_and_the_rest_of_the_log() -> None:
    log = (Chain(2, (Section(2, 9, 0, 0, 0, raw_bytes=70),)),)
    assert scheduled_sizes(Catalogue(cluster=CLUSTER)) == {}
    assert scheduled_sizes(Catalogue(cluster=CLUSTER, log=log)) == {0: 0, 9: 70}


def test_a_snapshot_that_was_deleted_meanwhile_is_not_brought_back(own, other, backups) -> None:
    backups.supply_snapshot(Damage("snapshot", other.publish(9).id, is_lost=True), [other.store])

    assert own.snapshots.catalogue().snapshots == ()


def test_a_later_attempt_asks_only_for_the_chunk_that_no_store_had(own: Source) -> None:
    last = len(own.publish(9).chunks) - 1
    step = Mock()
    backups = StoredBackups(own.store, CLUSTER, step)

    damage = backups.supply_snapshot(lose_snapshot(own, slice(last, None)), [])
    assert (damage.piece, step.call_count) == (last, last + 1)
    step.reset_mock()

    assert backups.supply_snapshot(replace(damage, found_ms=1), []).piece == last
    assert step.call_count == 1


@pytest.mark.parametrize("found_ms", [0, 1])
def test_a_repaired_snapshot_keeps_its_objects_names(own, other, backups, found_ms: int) -> None:
    manifest = own.publish(9)
    other.snapshots.publish(own.local, manifest.id, term=1, publisher="n1")
    before = {name: data for name, data in own.memory.objects.items() if not name.endswith(".catalogue")}

    backups.supply_snapshot(replace(lose_snapshot(own), found_ms=found_ms), [other.store])

    assert own.snapshots.catalogue().damage == ()
    assert {name: own.memory.objects[name] for name in before} == before
    assert len(own.memory.objects) == len(before) + 1


def test_any_copy_reads_a_slice_of_a_chunk(own: Source, other: Source) -> None:
    snapshot = own.publish(9).id
    copies = AnyCopy([other.store, own.store], CLUSTER)

    assert copies.read_chunk(snapshot, 0, 2, 3) == own.local.read_chunk(snapshot, 0)[2:5]


@pytest.mark.parametrize(
    ("original", "copied", "calls"),
    [
        ((Pin.NEVER, ""), (Pin.COPIED, "audit"), []),
        ((Pin.REMOVED, ""), (Pin.COPIED, "audit"), ["unpin"]),
        ((Pin.REMOVED, ""), (Pin.OWN, "audit"), []),
        ((Pin.REMOVED, ""), (Pin.REMOVED, ""), []),
        ((Pin.OWN, "audit"), (Pin.NEVER, ""), ["pin"]),
        ((Pin.OWN, "audit"), (Pin.COPIED, "audit"), []),
        ((Pin.OWN, "audit"), (Pin.OWN, "audit"), ["pin"]),
        ((Pin.OWN, "audit"), (Pin.OWN, "other"), []),
    ],
)
def test_a_pin_is_copied_only_if_that_changes_something(backups, original, copied, calls: list[str]) -> None:
    backups.snapshots = Mock()

    backups.copy_pin(*(Mock(pin=pin, pinned=reason) for pin, reason in (original, copied)))

    assert [name for name, *_ in backups.snapshots.method_calls] == calls


def test_only_the_entries_that_are_asked_for_are_patched(own, other, backups) -> None:
    for source in (own, other):
        source.archive(5, 9, 13, 17, 21)
    lose_ranges(own, 6, 14)
    backups.verify_state(21)

    backups.supply_log(Extent(6, 9), [other.store])

    assert own.snapshots.catalogue().lost == ((14, 17),)


def test_a_range_that_is_back_needs_no_source(own: Source, backups: StoredBackups) -> None:
    own.archive(5, 9, 13)
    data = own.memory.objects.pop(name := object_name(CLUSTER, 6))
    backups.verify_state(13)
    own.memory.objects[name] = data

    backups.supply_log(Extent(6, 9), [])

    assert own.snapshots.catalogue().lost == ()


@pytest.mark.parametrize("how", ["removed", "altered"])
def test_a_range_that_is_beyond_recovery_is_replaced_by_a_part_of_it(own, other, backups, how: str) -> None:
    own.archive(9, 16, 31)
    other.archive(9, 13)
    spoil(own.memory.objects, object_name(CLUSTER, 10), how)
    backups.verify_state(31)

    backups.supply_log(Extent(10, 16), [other.store])

    assert own.snapshots.catalogue().lost == ((14, 16),)


@pytest.mark.parametrize(
    ("first", "lost", "may_have"),
    [(2, (), True), (10, (), False), (2, (6, 9), False), (2, (7, 9), True), (2, (6, 8), True)],
)
def test_a_source_is_asked_only_for_entries_that_it_may_have(first: int, lost, may_have: bool) -> None:
    listed = Catalogue(cluster=CLUSTER, log=(Chain(first),), lost=(Extent(*lost),) if lost else ())

    assert _may_have(listed, Extent(6, 9)) == may_have


@pytest.mark.parametrize(("log", "lost"), [((), ()), ((Chain(6),), ()), ((Chain(2),), ((2, 5),))])
def test_only_an_unreadable_start_of_the_origins_log_is_a_gap(own, backups, log, lost) -> None:
    backups._note_unread_start(Catalogue(cluster=CLUSTER, log=log, values_floor=4), 6)

    catalogue = own.snapshots.catalogue()
    assert (catalogue.lost, catalogue.values_floor) == (lost, 4 if lost else 0)


def test_a_deposed_leader_reads_no_further_range(own: Source) -> None:
    own.archive(5, 9, 13)
    deposed = StoredBackups(own.store, CLUSTER, Mock(side_effect=StoreFenced("deposed")))
    for work in (
        lambda: deposed.verify_state(13),
        lambda: deposed.verify_unlisted((), recent_log=False, whole_log=True),
        lambda: deposed._has_all(own.store, Extent(2, 5)),
    ):
        with pytest.raises(StoreFenced):
            work()


@pytest.mark.parametrize("lost", ["nothing", "the manifest"])
def test_a_repair_writes_only_what_is_damaged(own, other, backups, monkeypatch, lost: str) -> None:
    snapshot = own.publish(9).id
    other.snapshots.publish(own.local, snapshot, term=1, publisher="n1")
    (upload,) = own.snapshots.catalogue().snapshots
    names = [upload.manifest_object] if lost == "the manifest" else []
    own.memory.remove(names)
    monkeypatch.setattr(own.store.guarded, "rewrite", rewrite := Mock(wraps=own.store.guarded.rewrite))
    monkeypatch.setattr(backups.snapshots, "copy", copy := Mock())

    backups.supply_snapshot(Damage("snapshot", snapshot), [other.store])

    assert ([call.args[0] for call in rewrite.call_args_list], copy.called) == (names, False)


def test_a_first_attempt_repairs_every_chunk_that_a_source_has(own, other, backups, monkeypatch) -> None:
    monkeypatch.setattr(snapshot_store, "CHUNK_RAW_BYTES", 100)
    snapshot = own.publish(9).id
    other.snapshots.publish(own.local, snapshot, term=1, publisher="n1")
    lose_snapshot(other, slice(1))

    assert backups.supply_snapshot(lose_snapshot(own), [other.store]).piece == 0
    assert own.snapshots.read_chunk(snapshot, 1) == own.local.read_chunk(snapshot, 1)


def test_no_object_is_rewritten_by_a_catalogue_that_has_guessed_them(own: Source, backups) -> None:
    manifest = own.publish(9)
    guessed = replace(own.snapshots.catalogue().snapshots[0], chunks=len(manifest.chunks) + 1)

    assert backups._rewrite(guessed, AnyCopy([own.store], CLUSTER), Damage("snapshot", manifest.id)) is None


def test_a_complete_log_is_searched_for_holes_by_its_heads_alone(own, backups, monkeypatch) -> None:
    own.archive(5, 9, 13)
    monkeypatch.setattr(backups, "_verify_log", verify := Mock())

    backups.verify_unlisted(own.memory.objects, recent_log=False, whole_log=True)

    assert not verify.called


def extend(backups: StoredBackups, own: Source, origin: Source) -> None:
    backups.extend_log(
        Comparison(StoreContents.read(origin.store, CLUSTER), StoreContents.read(own.store, CLUSTER))
    )


def test_a_deposed_leader_copies_no_further_range(own: Source, other: Source) -> None:
    other.archive(5)

    with pytest.raises(StoreFenced):
        extend(StoredBackups(own.store, CLUSTER, Mock(side_effect=StoreFenced("deposed"))), own, other)

    assert own.archived.newest() is None


def test_a_copy_records_the_lost_start_of_the_log(own, other, backups) -> None:
    other.archive(5, 9, 13)
    lose_ranges(other, 2)

    extend(backups, own, other)

    assert own.snapshots.catalogue().lost == ((2, 5),)


def test_the_floor_of_the_values_is_copied_once(own, other, backups, monkeypatch) -> None:
    other.archive(5, 9, 13)
    other.store.change(CLUSTER, lambda known: replace(known, values_floor=12))
    monkeypatch.setattr("raftkv.backup.repair.backups.raise_floor", spy := Mock(wraps=raise_floor))

    extend(backups, own, other)

    assert (own.snapshots.catalogue().values_floor, spy.call_count) == (12, 1)


def test_an_origin_without_entries_gives_a_copy_no_log(own, other, backups) -> None:
    other.begin(5)

    extend(backups, own, other)

    assert own.archived.newest() is None


def test_a_copy_that_lacks_the_last_entries_is_not_stated_to_be_complete(own, other, backups) -> None:
    newest = other.archive(5)
    extend(backups, own, other)
    before = own.archived.newest()
    other.add(newest, 9, as_of_ms=2 * TIME_MS)
    lose_ranges(other, 6)

    extend(backups, own, other)

    assert own.archived.newest() == before


def test_a_copy_is_sealed_where_the_origins_snapshot_ends(own, other, backups) -> None:
    other.archive(3)
    extend(backups, own, other)
    other.publish(3)

    extend(backups, own, other)

    assert own.archived.newest().first == 4


@pytest.mark.parametrize("lost_in", ["the copy", "the origin"])
def test_only_an_origin_that_knows_its_end_states_the_end_of_a_copy(
    own, other, backups, lost_in: str
) -> None:
    for source in (own, other):
        source.archive(5)
    own.memory.remove([f"{CLUSTER}.log"])
    if lost_in == "the origin":
        other.memory.remove([f"{CLUSTER}.log"])

    extend(backups, own, other)

    assert own.archived.newest().stated == (lost_in == "the copy")


@pytest.mark.parametrize("has_values", [False, True])
def test_pruning_a_copy_releases_values_only_if_there_are_any(own, backups, has_values: bool) -> None:
    own.archive(5, 9, 13, 17, 21)
    own.publish(9)

    left = backups.prune(Catalogue(cluster=CLUSTER), Newest(1), 0, has_values=has_values)

    assert left == own.snapshots.catalogue()
    assert (left.values_floor, len(left.log[0].sections)) == (9 * has_values, 1)


def test_a_range_that_is_only_inaccessible_is_not_beyond_recovery(own, backups, monkeypatch) -> None:
    monkeypatch.setattr(own.store.guarded, "read", Mock(side_effect=ObjectUnreadable("no", reason="refused")))

    assert backups._is_beyond_recovery(2) is False


@pytest.mark.parametrize(("copied_to", "is_replaced"), [(15, False), (16, True)])
def test_only_a_whole_copy_replaces_an_inaccessible_range(own, other, backups, copied_to, is_replaced):
    own.archive(9, 16, 31)
    other.archive(9, copied_to)
    spoil(own.memory.objects, name := object_name(CLUSTER, 10), "altered")
    backups.verify_state(31)
    backups._is_beyond_recovery = Mock(return_value=False)
    before = own.memory.objects[name]

    backups.supply_log(Extent(10, 16), [other.store])

    assert (own.memory.objects[name] != before) == is_replaced
