"""Writes new values to the mirror, and keeps track of whether the mirror takes them.

A value reaches the mirror in one of three ways:

- The leader writes each pack there before its values leave memory (`write_pack`).
- A large value's upload writes each part there, on the receiving node (`write_part`, `transfer.py`).
- The leader's periodic rounds copy whatever the first two have skipped (`backup/repair/mirroring.py`).

Neither of the first two should keep waiting for a mirror that is down. So packs skip it from a failure until
a round succeeds, and uploads skip it while an earlier write still hangs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from raftkv.backup.comparison import compare
from raftkv.backup.layout.markers import identify_mirror
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.shipping.epochs import Ancestry
from raftkv.backup.stores import Stores
from raftkv.backup.tiered.copying import has_any_of
from raftkv.backup.tiered.objects import Objects
from raftkv.backup.tiered.pool import Pool
from raftkv.errors import StoreUnavailable
from raftkv.kv.objects import ObjectTable
from raftkv.model import Membership, StoreIdentity


class MirrorWriter:
    """Every node has one, with or without `--mirror`. Call its methods on the event loop.

    `membership` returns the committed membership, and `membership_in_thread` does so for a job in a pool.
    """

    def __init__(
        self,
        stores: Stores,
        membership: Callable[[], Membership | None],
        membership_in_thread: Callable[[], Membership],
        ancestry: Ancestry,
        *,
        background: Pool,
        transfers: Pool,
    ) -> None:
        self._stores = stores
        self._membership = membership
        self._membership_in_thread = membership_in_thread
        self._ancestry = ancestry
        self._compared: StoreIdentity | None = None  # the mirror that `write_part` has found to match
        self._background = background
        self._transfers = transfers
        self._overdue: set[asyncio.Future[None]] = set()  # running writes that no upload waits for any more
        # Only the leader uses the next two fields.
        self.is_failing = False  # from a failure until a round has caught up
        self.unmirrored_bytes = 0  # The size of the packs that skipped the mirror and are not copied yet.

    def on_caught_up(self, copied_bytes: int) -> None:
        """`copied_bytes` is what `unmirrored_bytes` was when the round began."""
        self.is_failing = False
        self.unmirrored_bytes -= copied_bytes

    def on_failed(self) -> None:
        self.is_failing = True

    def on_not_leading(self) -> None:
        """The next leader copies what the mirror lacks, or reports that it can't."""
        self.is_failing = False
        self.unmirrored_bytes = 0

    def named_only_by_others(self, table: ObjectTable) -> dict[str, str]:
        """On a node without `--mirror`, returns the URLs that members have announced as theirs, by member. A
        cluster gives up its mirror only when no member names one any more."""
        membership = self._membership()
        if self._stores.mirror is not None or membership is None:
            return {}
        return {member: url for member in membership.names if (url := table.mirror(member))}

    async def as_source(self, cluster: str) -> BackupStore | None:
        """Returns the mirror, if it can be reached and has something of this cluster."""
        mirror = self._stores.mirror
        with suppress(StoreUnavailable):
            if mirror is not None and await self._background.submit(lambda _: has_any_of(mirror, cluster)):
                return mirror
        return None

    @property
    def takes_uploads(self) -> bool:
        """Whether the cluster lists a mirror, this node has one, and no earlier write to it hangs."""
        membership = self._membership()
        if membership is None or not membership.copies:
            return False
        return self._stores.mirror_of(membership.store) is not None and not self._overdue

    def write_part(self, number: int, part: int, data: bytearray) -> asyncio.Future[None]:
        """Writes a part of an upload, if the cluster lists the mirror. That list may have been rolled back,
        so the histories are compared before the first part."""

        def write(objects: Objects) -> None:
            mirror, membership = self._stores.mirror, self._membership_in_thread()
            found = None if mirror is None else mirror.id()
            listed = next((each for each in membership.copies if each.id == found), None)
            if mirror is None or listed is None:
                raise StoreUnavailable(
                    "this node's --mirror differs from the cluster's mirror", reason="other_store"
                )
            if listed != self._compared:
                store, ancestry = self._stores.of(membership.store), self._ancestry
                compare(store, mirror, objects.cluster, lambda: ancestry.applied, ancestry)
                self._compared = listed
            Objects(mirror.bucket, objects.cluster).write_part(number, part, data)

        written = self._transfers.submit(write, size=len(data))
        written.add_done_callback(self._on_part_ended)
        return written

    def on_overdue(self, written: asyncio.Future[None]) -> None:
        """Takes an unfinished result of `write_part`. Uploads skip the mirror until it has ended."""
        self._overdue.add(written)

    def _on_part_ended(self, written: asyncio.Future[None]) -> None:
        self._overdue.discard(written)
        if not written.cancelled():
            written.exception()  # Otherwise asyncio logs it as never retrieved.

    async def write_pack(self, number: int, pack: bytes) -> None:
        """Raises StoreUnavailable, after which the mirror `is_failing`."""
        await self._call(
            lambda _, mirror, cluster: Objects(mirror.bucket, cluster).write(number, pack), len(pack)
        )

    async def check(self, applied_index: Callable[[], int]) -> None:
        """Raises like `write_pack`, also if the mirror's log has diverged from this leader's."""
        await self._call(
            lambda store, mirror, cluster: compare(store, mirror, cluster, applied_index, self._ancestry)
        )

    async def _call(self, job: Callable[[BackupStore, BackupStore, str], object], size: int = 0) -> None:
        """Calls `job` with the store, the mirror and the cluster's id, after verifying both identities."""

        def checked(objects: Objects) -> None:
            listed = self._stores.check_recorded(self._membership_in_thread())
            store, mirror = self._stores.of(listed.primary), self._stores.mirror_of(listed.primary)
            if mirror is None:
                raise StoreUnavailable(
                    "this node's --mirror is the cluster's backup store", reason="other_store"
                )
            identify_mirror(store, listed, mirror, objects.cluster)
            job(store, mirror, objects.cluster)

        try:
            await self._background.submit(checked, size=size)
        except StoreUnavailable:
            self.on_failed()
            raise
