"""Remembers which store is the cluster's mirror, so that an unmounted one is not taken for a new one."""

from __future__ import annotations

import msgspec

from raftkv.backup.failures import unless_full
from raftkv.backup.store import BackupStore
from raftkv.errors import StoreUnavailable
from raftkv.model import StoreIdentity, StoreList


class _MirrorRecord(msgspec.Struct, frozen=True):
    """The register `<cluster>.mirror` in the store. Below protocol level 7, only it lists the mirror."""

    mirror: StoreIdentity


def identify_mirror(
    store: BackupStore, listed: StoreList, mirror: BackupStore, cluster: str
) -> StoreIdentity:
    """Returns the mirror's identity, and creates the mirror if it is new. Raises StoreUnavailable if it is
    empty although the cluster had a copy at that address: its file system may not be mounted."""
    identity, name = listed.primary, f"{cluster}.mirror"
    store.ensure_identity(cluster, identity)
    record, version = store.load(name, _MirrorRecord)
    copies = listed.copies if record is None else (*listed.copies, record.mirror)
    expected = next((each for each in copies if each.url == mirror.url and each.id != identity.id), None)
    if expected is not None and mirror.id() != expected.id and mirror.has_backups(cluster):
        expected = None  # This is another of the cluster's stores, such as one in a second Ceph.
    found = mirror.identify(cluster, expected)
    if found.id == identity.id:
        raise StoreUnavailable(
            f"--mirror {found.url} is the same store as {identity.url}, or a copy of its files: give the "
            "mirror an empty location",
            reason="other_store",
        )
    if record != _MirrorRecord(found):
        with unless_full():
            store.save(name, _MirrorRecord(found), version)
    return found


def copy_mirror_identity(old: BackupStore, new: BackupStore, cluster: str) -> None:
    """Lets a store that the cluster moves to remember the mirror. Otherwise a mirror that is not mounted just
    then would look like a new one."""
    name = f"{cluster}.mirror"
    record, _ = old.load(name, _MirrorRecord)
    known, version = new.load(name, _MirrorRecord)
    if record is not None and record != known:
        new.save(name, record, version)
