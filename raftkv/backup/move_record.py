"""The register `<cluster>.move`, which the leader keeps in a store that the cluster moves to.

`values/move.py` describes a move. The register is in the store, and not in the log, so that commands can read
it without a node, and so that a move also works while an older release is a member.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from raftkv.backup.documents import Loaded
from raftkv.backup.markers import clear_superseded
from raftkv.backup.mirror import BackupMirror
from raftkv.backup.mirror_identity import copy_mirror_identity
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.model import Membership, StoreIdentity


class Loss(msgspec.Struct, frozen=True):
    """Objects that keys refer to, and that no reachable store has. `keys` are the first of `key_count`."""

    objects: tuple[int, ...] = ()
    keys: tuple[bytes, ...] = ()
    key_count: int = 0


class MoveRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Until the move `is_finished`, some values may be only in the `previous` stores, the latest first."""

    previous: tuple[StoreIdentity, ...] = ()
    is_finished: bool = False
    finished_ms: int = 0  # Unix time
    took_backups: bool = False  # whether all those of the previous store were copied
    unreadable: tuple[str, ...] = ()  # the backups that were left there because they could not be read
    left_behind: tuple[str, ...] = ()  # the other clusters in the previous stores, which did not move
    attempt: str = ""  # random, to tell whether two URLs lead to the same place
    former_url: str = ""  # another URL of this very store, which the cluster has used until now
    continues_history: bool = True  # False if the previous store has another history, and must not be marked
    # As a mirror, this store may have kept objects for its own backups that the cluster has forgotten. Their
    # numbers are below this one.
    inherited_below: int = 0
    loss: Loss = Loss()
    accepted: tuple[int, ...] = ()  # the objects that an administrator has given up

    @property
    def needed(self) -> tuple[StoreIdentity, ...]:
        """The stores that must not be deleted yet."""
        return () if self.is_finished else self.previous


def load_move(store: BackupStore, cluster: str) -> Loaded[MoveRecord]:
    """Returns the record and its version. A store that the cluster never moved to has an empty record."""
    record, version = store.load(f"{cluster}.move", MoveRecord)
    return Loaded(record or MoveRecord(), version)


def save_move(store: BackupStore, cluster: str, record: MoveRecord, version: str | None) -> None:
    if not store.save(f"{cluster}.move", record, version):
        raise StoreUnavailable(f"the record of the move in {store.url} has just changed", reason="contended")


def record_start(
    target: BackupStore,
    identity: StoreIdentity,
    old: BackupStore | None,
    membership: Membership,
    *,
    continues_history: bool,
    check_leads: Callable[[], None],
) -> MoveRecord | None:
    """Records that the cluster moves to `target`, whose identity is given. `old` is its current store, or
    None if that can't be reached. Returns None if both URLs lead to the same place."""
    cluster, recorded = membership.cluster, membership.store
    assert recorded is not None
    before, version = load_move(target, cluster)
    check_leads()  # A deposed leader must not reopen a move that its successor has finished.
    # If the move to the old store has not finished, the stores before that one are still needed too.
    inherited = () if old is None else load_move(old, cluster).document.needed
    previous = tuple(
        each for each in dict.fromkeys((recorded, *inherited, *membership.leaving)) if each != identity
    )
    record = replace(
        before, previous=previous, is_finished=False, continues_history=continues_history, former_url=""
    )
    if old is not None and identity.id == recorded.id:
        # This is the same place, or a copy of its files. Only the same place shows a write under both URLs.
        attempt = secrets.token_hex(8)
        save_move(target, cluster, replace(before, attempt=attempt), version)
        before, version = load_move(target, cluster)
        if load_move(old, cluster).document.attempt == attempt:
            save_move(target, cluster, replace(before, former_url=recorded.url), version)
            return None
        record = replace(record, attempt=attempt)
    if old is not None and continues_history:
        copy_mirror_identity(old, target, cluster)
    if record != before:
        save_move(target, cluster, record, version)
    return record


def record_switch(target: BackupStore, cluster: str, next_number: int, origin: BackupStore | None) -> None:
    """Records what `target` has got, just before it becomes the cluster's store. `origin` is the store whose
    backups were copied, if any. `next_number` is that of the next object of values."""
    record, version = load_move(target, cluster)
    unreadable = () if origin is None else BackupMirror(origin, target, cluster).left_out()
    took_backups = origin is not None and not unreadable
    record = replace(record, took_backups=took_backups, unreadable=unreadable, inherited_below=next_number)
    save_move(target, cluster, record, version)
    clear_superseded(target, cluster)  # The cluster may have left this store before.
