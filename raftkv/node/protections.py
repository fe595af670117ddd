"""A protection ends only by name: a node doesn't start if it merely omits one that its data shows. PURE.

    protection                  on record in                                    ended by
    the backup store            the membership's `store`                        --snapshots none
    its mirror                  the membership's `copies`                       --mirror none
    encryption of backups       the membership's `protections`                  --backup-key-file none
    encryption of the disk      the journal; for a new member, `protections`    --no-encrypt-data-dir

The leader records each end, after which the setting can be omitted. It leaves `store` in the membership,
because the store may hold offloaded values, and backups continue there if they are turned on again.

A restored or recovered cluster begins without a list of stores, so its `protections` stand in for that.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.model import Membership, Protections, StoreIdentity
from raftkv.storage.encryption import DiskKeys

KEY_ADVICE = (
    "the cluster's backups are encrypted, but this node has no backup key. To keep them encrypted, set "
    "--backup-key-file FILE or RAFTKV_BACKUP_KEY. To write backups in plaintext, set --backup-key-file none, "
    "and --snapshots to an empty store"
)


@dataclass(frozen=True, slots=True)
class ProtectionSettings:
    """What a node was started with. `declined` has the names of the settings that were turned off by name."""

    has_store: bool
    has_mirror: bool
    keys: DiskKeys
    declined: frozenset[str] = frozenset()

    @property
    def omits_key(self) -> bool:
        """Whether the node would write backups in plaintext without having been told to."""
        return self.has_store and not self.keys.keys and "backup_key_file" not in self.declined

    @property
    def encrypts(self) -> bool:
        """Whether the node encrypts anything that it writes."""
        return self.keys.encrypts or (self.has_store and bool(self.keys.keys))

    @property
    def _declines_mirror(self) -> bool:
        return not self.declined.isdisjoint(("mirror", "snapshots"))

    def omissions(self, membership: Membership, *, is_disk_encrypted: bool) -> str:
        """Describes each protection on record that these settings omit, with how to keep it and how to end
        it. Returns "" if there is none."""
        found = []
        if membership.has_backups and not self.has_store and "snapshots" not in self.declined:
            found.append(
                "the cluster has a backup store, but this node has no --snapshots. To keep the backups, set "
                f"--snapshots {_location(membership.store)}. To end them, set --snapshots none"
            )
        if membership.has_mirror and not self.has_mirror and not self._declines_mirror:
            found.append(
                "the cluster's backups are mirrored, but this node has no --mirror. To keep the mirror, set "
                f"--mirror {_location(*membership.copies[:1])}. To end it, as when it has become the backup "
                "store, set --mirror none"
            )
        if membership.protections.encrypts_backups and self.omits_key:
            found.append(KEY_ADVICE)
        if is_disk_encrypted and not self.keys.encrypts and "encrypt_data_dir" not in self.declined:
            found.append(
                "the cluster's data is encrypted on disk, but this node has no --encrypt-data-dir. To keep "
                "it encrypted, set that flag. To store it in plaintext, set --no-encrypt-data-dir"
            )
        return ". Also, ".join(found)

    def to_record(self, membership: Membership, *, is_store_in_use: bool) -> Protections:
        """Returns what a leader with these settings records.

        `is_store_in_use` means that its own store is the cluster's, and has proved readable. Before that, its
        key may be a mistake, or meant for a store that the cluster has not moved to.
        """
        before = membership.protections
        has_backups, encrypts_backups = before.has_backups, before.encrypts_backups
        if self.has_store and membership.store is not None:
            has_backups = None
        elif "snapshots" in self.declined and membership.has_backups:
            has_backups = False
        if is_store_in_use:
            encrypts_backups = bool(self.keys.keys)
        awaits_mirror = before.has_mirror and not membership.copies and not self._declines_mirror
        return Protections(has_backups, encrypts_backups, self.keys.encrypts, has_mirror=awaits_mirror)


def _location(store: StoreIdentity | None = None) -> str:
    """A restored cluster has none on record, so that it is never advised to use its original's."""
    return "URL" if store is None else f"{store.url}, with the same options as before"
