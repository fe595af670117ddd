"""Single decisions about the catalogue, and the checks of a snapshot on its way in and out."""

from __future__ import annotations

import hashlib
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftkv.backup.layout import publishing, snapshots
from raftkv.backup.layout.catalogue import (
    Catalogue,
    Chain,
    Section,
    begin_chain,
    summarized,
    with_damage,
    with_patch,
)
from raftkv.backup.layout.damage import NO_END, Damage, Extent, merged
from raftkv.backup.layout.publishing import ABANDONED_MS, GRACE_MS, OLD_MS, SMALL_BYTES
from raftkv.backup.layout.rebuild import rebuild_catalogue
from raftkv.backup.layout.uploads import Pin, SharedRun, Stage, Upload
from raftkv.errors import BadRequest, SnapshotDamaged, SnapshotMissing, StoreFenced, StoreUnavailable
from raftkv.storage.snapshot import store as snapshot_store
from tests.unit.backup_samples import TERM, Source, upload_at
from tests.unit.snapshot_samples import CLUSTER, publish

LARGE = 2 * SMALL_BYTES


def catalogue_of(*uploads: Upload, **fields: object) -> Catalogue:
    return Catalogue(cluster=CLUSTER, uploads=uploads, **fields)


@pytest.fixture
def source(tmp_path: Path) -> Source:
    return Source(tmp_path, count=8)


@pytest.mark.parametrize(
    ("stored", "fields", "new", "log_index", "is_worth"),
    [
        ({}, {}, {}, 20, False),
        (None, {}, {}, 20, True),
        ({"damage": "rotten"}, {}, {}, 20, True),
        ({}, {"lost": (Extent(11, 11),)}, {}, 20, True),
        ({}, {}, {"bytes": SMALL_BYTES}, 20, True),
        ({}, {}, {"log_time_ms": 2 * OLD_MS}, 20, True),
        ({}, {"log": ()}, {}, 20, True),
        ({}, {"log": (Chain(12),)}, {}, 20, True),
        ({}, {}, {}, 19, True),
        ({}, {"log": (Chain(11, (Section(11, 19, 0, 0, 0, raw_bytes=LARGE),)),)}, {}, 20, True),
    ],
)
def test_a_large_snapshot_is_skipped_only_if_a_short_log_replaces_it(
    stored, fields, new, log_index: int, is_worth: bool
) -> None:
    uploads = () if stored is None else (upload_at(10, **stored),)
    catalogue = catalogue_of(*uploads, **{"log": (Chain(2),), **fields})

    assert (
        publishing.is_worth_sending(catalogue, upload_at(20, **{"bytes": LARGE, **new}), log_index)
        == is_worth
    )


def test_a_claim_aborts_only_the_other_unfinished_uploads() -> None:
    own = upload_at(30, state="uploading")

    claimed = publishing.claim(catalogue_of(upload_at(10), upload_at(20, state="uploading"), own), own, 0)

    assert [each.stage for each in claimed.uploads] == [Stage.WHOLE, Stage.ABORTED, Stage.UPLOADING]


@pytest.mark.parametrize("state", ["whole", "gone"])
def test_a_claim_shares_no_chunk_of_a_deleted_snapshot(state: str) -> None:
    lender = upload_at(10, state=state)
    new = upload_at(20, state="uploading", shared={lender.name: (SharedRun(0, 1, 0),)})

    assert bool(publishing.claim(catalogue_of(lender), new, 0).uploads[-1].shared) == (state == "whole")


def test_a_commit_may_be_repeated_but_not_follow_an_abort() -> None:
    upload = upload_at(10, state="uploading")
    committed = catalogue_of(upload_at(10, pinned="audit"), rebuilt=True)
    assert publishing.commit(committed, upload) == publishing.abort(committed, upload, 0) == committed

    for aborted in (catalogue_of(), catalogue_of(upload_at(10, state="gone"))):
        with pytest.raises(StoreFenced):
            publishing.commit(aborted, upload)


def test_a_new_upload_replaces_the_damaged_one_and_takes_its_pin() -> None:
    new = upload_at(10, name="new", state="uploading")
    damaged = upload_at(10, damage="rotten").with_pin(Pin.COPIED, "audit")

    (listed,) = publishing.commit(catalogue_of(damaged, new), new).snapshots

    assert (listed.name, listed.pin, listed.pinned) == ("new", Pin.COPIED, "audit")


def test_an_upload_gives_up_only_itself() -> None:
    first, second = (upload_at(index, state="uploading") for index in (10, 20))

    assert publishing.abort(catalogue_of(first, second), first, 0).uploads[1] == second


@pytest.mark.parametrize(
    ("leads", "latest_term", "age_ms", "is_abandoned"),
    [
        (None, TERM, ABANDONED_MS, False),
        (None, TERM, ABANDONED_MS + 1, True),
        (None, TERM + 1, 0, True),
        (TERM, TERM, 0, True),
    ],
)
def test_an_upload_is_abandoned_once_its_publisher_cant_finish(
    leads, latest_term, age_ms, is_abandoned
) -> None:
    catalogue = catalogue_of(upload_at(10), upload_at(20, state="uploading", time_ms=0), term=latest_term)

    whole, other = publishing.abort_abandoned(catalogue, leads, age_ms).uploads

    assert (whole.state, other.state == "gone") == ("whole", is_abandoned)


def test_a_pinned_snapshot_cannot_be_deleted() -> None:
    pinned, other = upload_at(10, pinned="audit"), upload_at(20)

    with pytest.raises(BadRequest, match="is pinned"):
        publishing.delete(catalogue_of(pinned, other), [other.snapshot, pinned.snapshot], 0)
    assert publishing.delete(catalogue_of(pinned, other), [other.snapshot], 0).snapshots == (pinned,)


@pytest.mark.parametrize(
    ("stage", "age_ms", "lent", "is_due"),
    [
        (Stage.WHOLE, GRACE_MS + 1, 0, False),
        (Stage.DELETED, 0, 0, True),
        (Stage.AWAITING_WRITES, GRACE_MS, 0, False),
        (Stage.AWAITING_WRITES, GRACE_MS + 1, 0, True),
        (Stage.ONLY_SHARED_LEFT, 0, 1, True),
    ],
)
def test_an_upload_is_swept_when_it_has_objects_to_remove(
    stage, age_ms: int, lent: int, is_due: bool
) -> None:
    upload = upload_at(10, lent=lent).with_stage(stage, 0)

    assert publishing.to_sweep(catalogue_of(upload), age_ms) == [upload] * is_due


@pytest.mark.parametrize(
    ("stage", "lent", "after"),
    [
        (Stage.DELETED, 0, []),
        (Stage.DELETED, 1, [Stage.ONLY_SHARED_LEFT]),
        (Stage.ABORTED, 0, [Stage.AWAITING_WRITES]),
    ],
)
def test_a_swept_upload_is_forgotten_unless_objects_of_it_may_exist(stage, lent: int, after) -> None:
    upload = upload_at(10).with_stage(stage, 0)

    assert [
        each.stage for each in publishing.swept(catalogue_of(upload), {upload.name: lent}, 0).uploads
    ] == after


@pytest.mark.parametrize(("damage", "chosen"), [("", 20), ("rotten", 10)])
def test_chunks_are_shared_with_an_intact_snapshot_before_the_latest(damage: str, chosen: int) -> None:
    catalogue = catalogue_of(upload_at(10), upload_at(20, damage=damage), upload_at(30))

    assert publishing.to_share_with(catalogue).index == chosen


def test_chunks_are_not_shared_with_a_snapshot_that_lends_to_the_latest() -> None:
    lender = upload_at(10)
    latest = upload_at(20, shared={lender.name: (SharedRun(0, 1, 0),)})

    assert publishing.to_share_with(catalogue_of(lender, latest)) is None


@pytest.mark.parametrize(
    ("hashes", "runs"),
    [("ab", [(0, 2, 0)]), ("ac", [(0, 1, 0), (1, 1, 2)]), ("axb", [(0, 1, 0), (2, 1, 1)])],
)
def test_a_run_has_chunks_that_are_adjacent_in_both_snapshots(hashes: str, runs) -> None:
    other = upload_at(10, chunks=3)
    ours, theirs = ([Mock(sha256=each, bytes=1) for each in text] for text in (hashes, "abc"))

    assert publishing.shared_chunks(ours, other, theirs) == {
        other.name: tuple(SharedRun(*each) for each in runs)
    }


@pytest.mark.parametrize(
    ("readable", "bounds_ms"), [(None, (10, 90)), ((2, 9), (40, 50)), ((3, 9), (10, 50)), ((2, 8), (40, 90))]
)
def test_a_section_keeps_its_time_at_an_end_where_entries_are_lost(readable, bounds_ms) -> None:
    heads = [Mock(first=readable[0], last=readable[1], bounds_ms=(40, 50), raw_bytes=1)] if readable else []

    assert summarized(Section(2, 9, 0, 10, 90), heads).bounds_ms == bounds_ms


@pytest.mark.parametrize(("lost", "log"), [((), (Chain(10),)), ((Extent(6, 9),), (Chain(6),))])
def test_a_patch_of_entries_that_have_expired_meanwhile_adds_no_chain(lost, log) -> None:
    assert with_patch(catalogue_of(log=(Chain(10),), lost=lost), Extent(6, 9)).log == log


def test_a_snapshots_own_damage_is_named_before_its_lost_values() -> None:
    catalogue = catalogue_of(findings=(Damage("value", "1", 5, 15),))

    assert catalogue.problem_of(upload_at(10, damage="rotten")) == "rotten"
    assert "values can't be read" in catalogue.problem_of(upload_at(10))
    assert catalogue.problem_of(upload_at(20)) == ""


@pytest.mark.parametrize(
    ("first", "last", "is_lost", "is_reported"),
    [(10, 10, True, True), (20, NO_END, True, True), (11, 19, True, False), (10, 10, False, False)],
)
def test_a_value_is_a_loss_only_once_it_is_lost_and_a_backup_needs_it(
    first, last, is_lost, is_reported
) -> None:
    damage = Damage("value", "1", first, last, is_lost=is_lost)

    assert bool(catalogue_of(upload_at(10), log=(Chain(20),), findings=(damage,)).losses) == is_reported


def test_damaged_states_are_merged_only_where_they_touch() -> None:
    extents = [(2, 5), (6, 7), (9, 9), (12, 11)]

    assert merged(Damage("value", "1", *each) for each in extents) == ((2, 7), (9, 9))


@pytest.mark.parametrize(
    ("read", "problem"), [(OSError(5, "bad sector"), "bad sector"), ([b"rot"], "doesn't match its manifest")]
)
def test_local_damage_never_reaches_the_store(source: Source, monkeypatch, read, problem: str) -> None:
    manifest = publish(source.local, source.machine(8), TERM)
    monkeypatch.setattr(source.local, "read_chunk", Mock(side_effect=read))

    with pytest.raises(SnapshotDamaged, match=problem):
        source.snapshots.publish(source.local, manifest.id, term=TERM, publisher="n1")

    assert [each.state for each in source.snapshots.catalogue().uploads] == ["gone"]
    assert not any(manifest.id in name for name in source.memory.objects)


def test_a_chunk_in_several_parts_is_checked_as_a_whole() -> None:
    chunk = Mock(bytes=2, sha256=hashlib.sha256(b"ab").hexdigest())
    reader, step = Mock(**{"read_chunk.side_effect": [b"a", b"b"]}), Mock()

    objects = snapshots._objects(reader, Mock(chunks=[chunk]), upload_at(10, parts={"0": 2}), step)

    assert ([data for _, data in objects], step.call_count) == ([b"a", b"b"], 2)


@pytest.mark.parametrize("field", ["snapshot", "chunks"])
def test_a_manifest_that_contradicts_the_catalogue_is_damaged(source: Source, field: str) -> None:
    source.publish(8)
    (upload,) = source.snapshots.catalogue().snapshots
    wrong = replace(upload, **{field: getattr(upload_at(9, chunks=999), field)})
    source.snapshots.change(lambda known: known.with_uploads(wrong))

    with pytest.raises(SnapshotDamaged, match="it is the manifest of"):
        source.snapshots.manifest(wrong.snapshot)


def test_a_manifest_that_has_the_right_hash_and_no_sense_is_damaged(source: Source) -> None:
    upload = upload_at(8, manifest_sha256=hashlib.sha256(b"nonsense").hexdigest())
    source.memory.objects[upload.manifest_object] = b"nonsense"
    source.snapshots.change(lambda known: known.with_uploads(upload))

    with pytest.raises(SnapshotDamaged, match=upload.manifest_object):
        source.snapshots.manifest(upload.snapshot)


def test_an_unknown_snapshot_is_missing_in_a_named_store(source: Source) -> None:
    with pytest.raises(SnapshotMissing, match=source.store.url):
        source.snapshots.manifest(upload_at(8).snapshot)


def test_the_first_damaged_chunk_is_the_one_that_is_named(source: Source, monkeypatch) -> None:
    monkeypatch.setattr(snapshot_store, "CHUNK_RAW_BYTES", 100)
    manifest = source.publish(8)
    assert len(manifest.chunks) > 1
    (upload,) = source.snapshots.catalogue().snapshots
    source.memory.remove(name for number in (0, 1) for name in upload.chunk_objects(number))

    assert "chunk 0 is gone" in source.snapshots.verify(manifest.id)


def test_a_rebuilt_catalogue_has_no_upload_of_another_cluster(source: Source) -> None:
    other_prefix = upload_at(8).snapshot[:-8] + "x" * 8
    for name in (f"{other_prefix}.00000000", f"{'f' * 32}.{upload_at(8).snapshot}.00000000"):
        source.memory.objects[f"{name}.00000.0"] = b"chunk"

    assert rebuild_catalogue(source.store.bucket, CLUSTER, source.store.now_ms()).uploads == ()


def test_a_snapshot_that_is_damaged_already_keeps_its_own_problem() -> None:
    lender = upload_at(10)
    borrower = upload_at(20, damage="its own", shared={lender.name: (SharedRun(0, 1, 0),)})

    after = with_damage(catalogue_of(lender, borrower), lender, "rotten", set(lender.locations()))

    assert [each.damage for each in after.uploads] == ["rotten", "its own"]


def test_a_new_chain_does_not_extend_one_that_has_ended() -> None:
    assert begin_chain(catalogue_of(log=(Chain(2, last=5),)), 20, ended=9).log == (
        Chain(2, last=5),
        Chain(20),
    )


@pytest.mark.parametrize(
    ("patch", "log"),
    [((3, 4), (Chain(2, last=5), Chain(20))), ((8, 9), (Chain(2, last=5), Chain(8, last=9), Chain(20)))],
)
def test_only_a_patch_between_the_chains_becomes_one(patch: tuple[int, int], log) -> None:
    catalogue = catalogue_of(log=(Chain(2, last=5), Chain(20)), lost=(Extent(3, 4), Extent(6, 19)))

    assert with_patch(catalogue, Extent(*patch)).log == log


def test_chunks_are_read_without_the_catalogue_until_the_snapshot_is_deleted(
    source: Source, monkeypatch
) -> None:
    manifest = source.snapshots.manifest(source.publish(8).id)
    (upload,) = source.snapshots.catalogue().snapshots
    with monkeypatch.context() as patch:
        patch.setattr(source.store, "catalogue", None)
        assert source.snapshots.read_chunk(manifest.id, 0) == source.local.read_chunk(manifest.id, 0)
    assert source.snapshots.location(manifest.chunks[0].name).startswith(upload.chunk_objects(0)[0])

    source.snapshots.change(lambda known: publishing.delete(known, [manifest.id], 0))

    with pytest.raises(SnapshotMissing):
        source.snapshots.read_chunk(manifest.id, 0)


def test_a_deposed_leader_reads_back_no_further_chunk(source: Source) -> None:
    source.publish(8)
    catalogue = source.snapshots.catalogue()

    with pytest.raises(StoreFenced):
        source.snapshots.confirm(catalogue, catalogue.snapshots[0], Mock(side_effect=StoreFenced("deposed")))


def test_a_manifest_that_a_working_store_refuses_counts_as_damage(source: Source, monkeypatch) -> None:
    manifest = source.publish(8)
    monkeypatch.setattr(source.memory, "read", Mock(side_effect=StoreUnavailable("bad sector", reason="io")))

    assert "bad sector" in source.snapshots.verify(manifest.id)


def test_a_lender_whose_manifest_is_gone_is_recorded_as_damaged(source: Source) -> None:
    for index in (6, 7):
        source.publish(index)
    source.memory.remove([source.snapshots.catalogue().snapshots[0].manifest_object])

    source.publish(8)

    assert [each.index for each in source.snapshots.catalogue().intact] == [7, 8]


@pytest.mark.parametrize("shares", [False, True])
def test_a_claim_fails_if_a_sweep_has_begun_to_delete_what_it_shares(
    source, monkeypatch, shares: bool
) -> None:
    manifest = source.publish(8)
    (lender,) = source.snapshots.catalogue().snapshots
    overlap = snapshots._Overlap(lender, {lender.name: (SharedRun(0, 1, 0),)} if shares else {})
    monkeypatch.setattr(source.snapshots, "_find_overlap", lambda _: overlap)
    source.memory.remove([lender.manifest_object])

    with pytest.raises(SnapshotMissing) if shares else nullcontext():
        source.snapshots._claim(manifest, replace(lender, name="new", state="uploading"), Mock())


def test_a_removed_pin_does_not_come_back_with_a_rebuilt_catalogue(source: Source) -> None:
    snapshot = source.publish(8).id
    source.snapshots.pin(snapshot, "audit")
    assert (
        rebuild_catalogue(source.store.bucket, CLUSTER, source.store.now_ms()).snapshot(snapshot).pinned
        == "audit"
    )

    source.snapshots.unpin(snapshot)
    assert (
        rebuild_catalogue(source.store.bucket, CLUSTER, source.store.now_ms()).snapshot(snapshot).pinned == ""
    )


def test_an_aborted_upload_is_swept_at_once_and_an_abandoned_one_by_the_leader(source: Source) -> None:
    aborted, abandoned = (upload_at(index, state="uploading") for index in (7, 8))
    source.snapshots.change(lambda known: known.with_uploads(aborted, abandoned))
    source.memory.write((each.chunk_objects(0)[0], b"chunk") for each in (aborted, abandoned))

    source.snapshots._abort(aborted, StoreFenced("deposed"))
    assert [bool(source.memory.names(each.name)) for each in (aborted, abandoned)] == [False, True]

    source.snapshots.remove_unfinished(TERM)
    assert source.memory.names(abandoned.name) == []


def test_a_full_store_deletes_the_manifest_before_it_asks_what_is_shared(source: Source, monkeypatch) -> None:
    source.publish(8)
    (upload,) = source.snapshots.catalogue().snapshots
    has_manifest = []
    monkeypatch.setattr(
        source.memory, "swap", Mock(side_effect=StoreUnavailable("it is full", reason="full"))
    )
    monkeypatch.setattr(
        source.snapshots,
        "_remove_objects",
        lambda *_: has_manifest.append(upload.manifest_object in source.memory.objects),
    )

    with pytest.raises(StoreUnavailable, match="full"):
        source.snapshots.delete_all([upload])

    assert (has_manifest, source.snapshots.catalogue().snapshots) == ([False], ())
