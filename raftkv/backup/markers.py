"""Two registers that say how a cluster has come to a store, or has left it. The functions block.

<cluster>.copied       a restore has copied the values that the cluster starts with
<cluster>.superseded   the cluster has moved to another store, so the backups here end early
"""

from __future__ import annotations

import msgspec

from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity


class _Superseded(msgspec.Struct, frozen=True):
    by: str  # the URL of the store that the cluster has moved to


def has_copied_values(store: BackupStore, cluster: str) -> bool:
    return store.bucket.load(f"{cluster}.copied") is not None


def mark_copied_values(store: BackupStore, cluster: str) -> None:
    store.bucket.swap(f"{cluster}.copied", b"{}", None)


def check_has_values(store: BackupStore, cluster: str, recorded: StoreIdentity | None) -> None:
    """Raises StoreUnavailable unless `store` may have the cluster's values. It must be the recorded store at
    a new URL, its mirror, or the target of the cluster's restore."""
    store_id = store.id()
    if recorded is not None and store_id == recorded.id:
        return
    if not (store.has_backups(cluster) or has_copied_values(store, cluster)):
        location = "the store that the restore copied them to" if recorded is None else recorded.url
        raise StoreUnavailable(
            f"{store.url} does not have this cluster's values, so nothing is sent there. They are in "
            f"{location}: set --snapshots to that store or to its mirror",
            reason="other_store",
        )


def successor_of(store: BackupStore, cluster: str) -> str | None:
    """Returns the URL of the store for which the cluster has left this one, if it has."""
    marker, _ = store.load(f"{cluster}.superseded", _Superseded)
    return None if marker is None else marker.by


def mark_superseded(store: BackupStore, cluster: str, successor_url: str) -> None:
    name = f"{cluster}.superseded"
    store.save(name, _Superseded(successor_url), store.load(name, _Superseded).version)


def clear_superseded(store: BackupStore, cluster: str) -> None:
    """Call this when the store gets the cluster's backups again."""
    name = f"{cluster}.superseded"
    if store.bucket.load(name) is not None:
        store.bucket.remove([name])
