"""The register `<cluster>.move`, which the leader keeps in a store that the cluster moves to.

`values/move.py` describes a move. The register is in the store, and not in the log, so that commands can read
it without a node, and so that a move also works while an older release is a member.
"""

from __future__ import annotations

import msgspec

from raftkv.backup.store import BackupStore, Loaded
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity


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
