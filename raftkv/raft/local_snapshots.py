"""The snapshots on a member's own disk, and which of them may be deleted. No I/O.

A restart begins from the latest one, which is never deleted. An older one stays while a follower fetches it,
or else a leader that takes snapshots quickly would never let a slow transfer finish.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import NamedTuple

from raftkv.raft.core import Core
from raftkv.raft.ports import Ports
from raftkv.snapshot.codec import Manifest, encode_manifest
from raftkv.snapshot.directory import DirectoryStore

log = logging.getLogger("raftkv.snapshot")

SNAPSHOTS_KEPT = 2
# A snapshot counts as being fetched for this long after a follower last requested a part of it. A follower
# does so every few seconds, unless its connection or its disk is in trouble.
SERVED_S = 60.0


class _Request(NamedTuple):
    snapshot: str
    received_at: float


class LocalSnapshots:
    """What the event loop knows about `store`, whose files only executor threads may read."""

    def __init__(
        self,
        core: Core,
        store: DirectoryStore,
        ports: Ports,
        *,
        latest: Manifest | None,
        on_latest: Callable[[], None],
    ) -> None:
        """`latest` is the snapshot that the member starts from. `on_latest` is called for it, and for each
        one that replaces it."""
        self.store = store
        self.latest: Manifest | None = None  # None before the first. It is durable; its index never falls.
        self.latest_encoded: bytes | None = None  # the same as a leader offers it
        self.kept: tuple[Manifest, ...] = ()  # as of the last `retain`, oldest first
        self._was_listed = False  # Until the first `retain`, `kept` lacks the snapshots before `latest`.
        self._requests: dict[str, _Request] = {}  # the latest one of each follower
        self._core = core
        self._ports = ports
        self._on_latest = on_latest
        if latest is not None:
            self.kept = (latest,)
            self.set_latest(latest)

    def set_latest(self, manifest: Manifest) -> None:
        self.latest, self.latest_encoded = manifest, encode_manifest(manifest)
        self._on_latest()

    def note_fetch(self, peer: str, snapshot: str) -> None:
        """Records that `peer` has requested a part of the snapshot with this ID."""
        self._requests[peer] = _Request(snapshot, self._core.clock())

    def end_fetch(self, peer: str) -> None:
        self._requests.pop(peer, None)

    def being_fetched(self) -> set[str]:
        """Returns the IDs of the snapshots that a follower may still be fetching."""
        since = self._core.clock() - SERVED_S
        return {request.snapshot for request in self._requests.values() if request.received_at >= since}

    @property
    def may_have_older(self) -> bool:
        return len(self.kept) > 1 or not self._was_listed

    @property
    def deletable_bytes(self) -> int:
        """The size of the older snapshots that nobody is reading."""
        staying = {*self.being_fetched(), *self.store.held}
        if self.latest is not None:
            staying.add(self.latest.id)
        return sum(manifest.bytes for manifest in self.kept if manifest.id not in staying)

    def retain(self, count: int, *, room_bytes: int) -> None:
        """Deletes all but the newest `count` snapshots and those that are being read.

        If the disk has no room left, the ones that followers fetch go too. They start over with the latest.
        """
        fetched = self.being_fetched() if room_bytes > 0 else ()

        def delete_and_list() -> list[Manifest]:
            self.store.retain(count, fetched)
            return self.store.list()

        self._ports.run("snapshot", delete_and_list, self._on_listed)

    def _on_listed(self, result: list[Manifest] | BaseException) -> None:
        if isinstance(result, BaseException):
            log.warning("snapshot_retention_failed node=%s error=%s", self._core.name, result)
        else:
            self.kept, self._was_listed = tuple(result), True
