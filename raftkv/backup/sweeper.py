"""Removes uploads from a store: deleted snapshots, and attempts that never finished.

It takes three steps, so that the next sweep can finish one that was interrupted:

    1  mark     the catalogue lists the upload as gone, so no new upload shares its chunks
    2  remove   its objects, except the chunks that other uploads share already
    3  record   how many chunks are left; the catalogue may then forget the upload (`publishing.swept`)

A full store has no room for step 1, so there step 2 comes first. Another process may then be about to share
the chunks. The sweeper therefore deletes the manifest, and then checks which chunks are shared. A publisher
does the opposite: it records the chunks that it shares, and then checks that the manifest exists. So at least
one of the two notices the other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from raftkv.backup import publishing
from raftkv.backup.catalogue import Catalogue
from raftkv.backup.failures import is_full
from raftkv.backup.store import BackupStore, Decision
from raftkv.backup.uploads import Upload
from raftkv.errors import RaftkvError, SnapshotDamaged, StoreFenced, StoreUnavailable


class Sweeper:
    """Removes uploads of one cluster. `change` stores a decision in its catalogue. The methods block."""

    def __init__(self, store: BackupStore, cluster: str, change: Callable[[Decision], Catalogue]) -> None:
        self._store = store
        self._bucket = store.bucket
        self._catalogue = partial(store.catalogue, cluster)
        self._change = change

    def delete(self, snapshots: Sequence[Upload]) -> None:
        """Raises SnapshotMissing or StoreUnavailable, or BadRequest if a snapshot is pinned."""
        ids = [upload.snapshot for upload in snapshots]
        if ids:
            self._mark_gone(lambda known: publishing.delete(known, ids, self._store.now_ms()))
            self._sweep([upload for upload in self._catalogue().uploads if upload.snapshot in ids])

    def abort(self, upload: Upload, cause: RaftkvError) -> None:
        """Removes as much of a failed upload as possible. `remove_unfinished` does the rest later."""
        # Unless the store has refused it, a commit may still arrive. No object may then go before the mark.
        mark = self._mark_gone if is_full(cause) else self._change
        with suppress(StoreUnavailable, StoreFenced, SnapshotDamaged):
            mark(lambda known: publishing.give_up(known, upload, self._store.now_ms()))
            self._sweep([other for other in self._catalogue().uploads if other.name == upload.name])

    def remove_unfinished(self, term: int | None) -> list[str]:
        """Aborts abandoned uploads, and finishes earlier sweeps. Returns the names of all uploads that were
        marked as gone. `term` is the caller's, if it is the leader."""
        now_ms = self._store.now_ms()
        self._mark_gone(lambda known: publishing.give_up_abandoned(known, term, now_ms))
        gone = [upload.name for upload in self._catalogue().uploads if upload.state == "gone"]
        self._sweep(publishing.to_sweep(self._catalogue(), now_ms))
        return gone

    def _mark_gone(self, decide: Decision) -> Catalogue:
        """Stores a decision that marks uploads as gone. If the store is full, their objects make room."""
        try:
            return self._change(decide)
        except StoreUnavailable as error:
            if not is_full(error):
                raise
        decided = decide(self._catalogue())
        gone = [upload for upload in decided.uploads if upload.state == "gone"]
        self._bucket.remove([upload.manifest_object for upload in gone])
        self._remove_objects(decide(self._catalogue()), gone)  # It is read again, for new claims.
        return self._change(decide)

    def _sweep(self, uploads: Sequence[Upload]) -> None:
        """Removes the objects of those uploads that are gone, and records that."""
        gone = [upload for upload in uploads if upload.state == "gone"]
        if gone:
            lent = self._remove_objects(self._catalogue(), gone)
            self._change(lambda known: publishing.swept(known, lent, self._store.now_ms()))

    def _remove_objects(self, catalogue: Catalogue, gone: Sequence[Upload]) -> dict[str, int]:
        """Returns how many chunks of each upload stay, because others in `catalogue` share them."""
        needed = publishing.referenced_chunks(catalogue)
        lent = {}
        for upload in gone:
            kept = needed.get(upload.name, set())
            self._bucket.remove([upload.manifest_object, upload.pin_object])
            self._bucket.remove(
                name
                for number in upload.own_chunks()
                if number not in kept
                for name in upload.chunk_objects(number)
            )
            lent[upload.name] = len(kept)
        return lent
