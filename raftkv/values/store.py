"""The event loop's access to the objects that hold values.

A call to the store blocks, possibly forever, so it runs in a thread. There are pools with a fixed number
of threads each. A paused store therefore cannot take the threads of the journal or of snapshots, and
large transfers and background work cannot delay cold reads.

Jobs write to the store that the cluster has recorded, whatever this node's flags say. What that store can't
deliver is read from the mirror, or from the store that the cluster is just leaving.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

from raftkv.backup.backup import Backup
from raftkv.backup.bucket import Bucket
from raftkv.backup.mirror import BackupMirror, identify_mirror
from raftkv.backup.move_record import load_move
from raftkv.backup.retention import DEFAULT_RETENTION, Retention
from raftkv.backup.store import BackupStore
from raftkv.backup.stores import Addresses, OpenBucket, Stores
from raftkv.errors import NotReady, StoreUnavailable, ValueLost
from raftkv.kv.objects import ObjectTable
from raftkv.kv.operations.values import NONCE_BITS, ReserveObject, ReserveUniqueObject
from raftkv.levels import WITH_STORED_VALUES
from raftkv.model import Membership, StoreIdentity, StoreList
from raftkv.values.cache import Cache
from raftkv.values.objects import Copies, Objects
from raftkv.values.pool import Pool, Run
from raftkv.values.retention import AgreedRetention

T = TypeVar("T")


READ_THREADS: Final = 8
TRANSFER_THREADS: Final = 4  # Each holds up to three copies of a part.
BACKGROUND_THREADS: Final = 3  # One each to pack values, collect garbage and scrub.


class ValueStore:
    """`store` and `mirror` are this node's flags. `membership` returns the committed membership, or None
    before the cluster has formed. `enabled` is this node's `--values-in-store`. A node reads references with
    or without it."""

    def __init__(
        self,
        store: BackupStore,
        run: Run,
        membership: Callable[[], Membership | None],
        *,
        enabled: bool = False,
        cache_bytes_max: int = 256 << 20,
        mirror: BackupStore | None = None,
        open_bucket: OpenBucket | None = None,
        addresses: Addresses | None = None,
        keep: Retention = DEFAULT_RETENTION,
    ) -> None:
        self.enabled = enabled
        self.stores = Stores(store, mirror, open_bucket, addresses)
        self.retention = AgreedRetention(keep)
        # The backup to the cluster's store, which compares this node's history with the store's. The node
        # sets it once the cluster has formed, and replaces it after each move.
        self.backup: Backup | None = None
        self.suspects: set[int] = set()  # objects that a read found missing or damaged, for the scrub
        self.own_store_id = ""  # of the store at this node's `--snapshots`, if it has found one
        self.mirror_is_failing = False  # on the leader: from a failure until a round of the mirror succeeds
        self.unmirrored_bytes = 0  # of the packs that were written without the mirror
        # Writes to the mirror that an upload has stopped waiting for. Until they end, uploads skip it.
        self.overdue_copies: set[asyncio.Future[None]] = set()
        self._membership = membership
        self.reads = Pool("values-read", READ_THREADS, run, self._bind)
        self.transfers = Pool("values-transfer", TRANSFER_THREADS, run, self._bind)
        self.background = Pool("values-background", BACKGROUND_THREADS, run, self._bind)
        # A mirror or an old store that hangs must not take the threads of the cluster's store.
        self.mirrors = Pool("values-mirror", 1, run, self._bind)
        self._copies = Pool("values-copy", TRANSFER_THREADS, run, self._bind)
        self.probes = Pool("values-probe", 1, run, self._bind)
        self.cache = Cache(self.reads.submit, cache_bytes_max)
        self._known: Membership | None = None  # for the threads, which must not read the engine's state

    @property
    def recorded(self) -> StoreIdentity | None:
        membership = self._membership()
        return None if membership is None else membership.store

    @property
    def url(self) -> str:
        return self.stores.of(self.recorded).url

    @property
    def level(self) -> int:
        """The cluster's protocol level."""
        membership = self._membership()
        return 0 if membership is None else membership.level

    @property
    def members(self) -> tuple[str, ...]:
        membership = self._membership()
        return () if membership is None else membership.names

    @property
    def ready(self) -> bool:
        """Whether objects may be written: the cluster supports references, and has recorded a store."""
        return self.level >= WITH_STORED_VALUES and self.recorded is not None

    @property
    def divergence(self) -> StoreUnavailable | None:
        return None if self.backup is None else self.backup.divergence

    @property
    def is_confirmed(self) -> bool:
        return self.backup is None or self.backup.is_confirmed

    @property
    def setbacks(self) -> int:
        return 0 if self.backup is None else self.backup.setbacks

    def missing_mirrors(self, table: ObjectTable) -> dict[str, str]:
        """On a node without `--mirror`, returns the mirrors that members were started with, by member. A
        cluster gives up its mirror only when no member names one any more."""
        if self.stores.mirror is not None:
            return {}
        return {member: url for member in self.members if (url := table.mirror(member))}

    def may_delete(self) -> bool:
        """Whether the store is known to have this node's history, so that the table says what is garbage
        there. Raises StoreUnavailable if it is known to have another."""
        self.check_history()
        return self.is_confirmed

    def check_history(self) -> None:
        """Raises StoreUnavailable if the store is known to have another history than this node."""
        if (error := self.divergence) is not None:
            raise StoreUnavailable(str(error), reason=error.reason)

    def check_identity(self, objects: Objects) -> None:
        """A job for a pool. Raises StoreUnavailable unless this node may write to the store: it is the one
        that the cluster recorded, and it has no other history."""
        self.check_history()
        self._check_store(self._known_membership())

    def _check_store(self, membership: Membership) -> StoreList:
        store = self.stores.of(membership.store)
        if (listed := membership.stores) is None:
            raise StoreUnavailable(
                f"the cluster has not recorded the store {store.url} yet", reason="not_ready"
            )
        store.check(membership.cluster, listed.primary)
        return listed

    async def reach(self, identity: StoreIdentity) -> BackupStore | None:
        """Finds one of the cluster's stores. Returns None if it is lost, down or hung, and raises nothing,
        because the cluster must be able to leave such a store."""
        with suppress(StoreUnavailable):
            return await self.probes.submit(lambda objects: self.stores.source(objects.cluster, identity))
        return None

    async def reach_all(self, identities: Iterable[StoreIdentity]) -> list[BackupStore]:
        return [store for each in identities if (store := await self.reach(each)) is not None]

    @property
    def has_listed_mirror(self) -> bool:
        """Whether this node has a mirror, and the cluster lists one, so that uploads go there too."""
        membership = self._membership()
        return bool(membership and membership.copies and self.stores.mirror_of(membership.store))

    def mirror_part(self, number: int, part: int, data: bytearray) -> asyncio.Future[None]:
        """Writes a part of an upload to the mirror. A follower can't compare histories, so it relies on the
        cluster's list, which names only a mirror that a leader has compared."""

        def write(objects: Objects) -> None:
            mirror, copies = self.stores.mirror, self._known_membership().copies
            if mirror is None or mirror.id() not in {each.id for each in copies}:
                raise StoreUnavailable("this node's --mirror is not the cluster's", reason="other_store")
            Objects(mirror.bucket, objects.cluster).write_part(number, part, data)

        return self._copies.submit(write)

    async def mirror_pack(self, number: int, pack: bytes) -> None:
        """Writes a pack to the mirror too. Raises StoreUnavailable, and then `mirror_is_failing`."""
        await self._in_mirror(lambda _, mirror, cluster: Objects(mirror.bucket, cluster).write(number, pack))

    async def check_mirror(self, applied_index: Callable[[], int]) -> None:
        """Raises like `mirror_pack`, also if the mirror has another history than this leader."""
        await self._in_mirror(
            lambda store, mirror, cluster: BackupMirror(store, mirror, cluster).read(applied_index)
        )

    async def _in_mirror(self, job: Callable[[BackupStore, BackupStore, str], object]) -> None:
        """Calls `job` with the store, the mirror and the cluster's id, after verifying both identities."""

        def checked(objects: Objects) -> None:
            listed = self._check_store(self._known_membership())
            store, mirror = self.stores.of(listed.primary), self.stores.mirror_of(listed.primary)
            if mirror is None:
                raise StoreUnavailable("this node's --mirror is the cluster's store", reason="other_store")
            identify_mirror(store, listed, mirror, objects.cluster)
            job(store, mirror, objects.cluster)

        try:
            await self.mirrors.submit(checked)
        except StoreUnavailable:
            self.mirror_is_failing = True
            raise

    def objects(self, membership: Membership) -> Objects:
        """Returns the cluster's objects, for use in a thread."""

        def on_lost(error: ValueLost) -> None:
            if error.reason == "missing":  # In a directory that is not mounted, everything seems missing.
                self._check_store(membership)
            self.suspects.add(error.number)

        bucket = self.stores.of(membership.store).bucket
        return Copies(bucket, membership.cluster, partial(self._other_buckets, membership), on_lost)

    def _other_buckets(self, membership: Membership) -> Iterator[Bucket]:
        """Yields every other place that may have an object. Those that take I/O to find come last."""
        stores, cluster = self.stores, membership.cluster
        current = stores.of(membership.store)
        for store in (stores.own, stores.mirror):
            if store is not None and store is not current:
                yield store.bucket
        leaving = list(membership.leaving)
        if membership.store is not None and not stores.has_found(membership.store):
            leaving.append(membership.store)  # It may be on another route, or unencrypted.
        with suppress(StoreUnavailable):
            leaving += load_move(current, cluster).document.needed
        for identity in dict.fromkeys(leaving):
            with suppress(StoreUnavailable):
                if (source := stores.source(cluster, identity)) is not current:
                    yield source.bucket

    def _known_membership(self) -> Membership:
        if self._known is None:
            raise NotReady("the cluster has not formed yet")
        return self._known

    def _bind(self, job: Callable[[Objects], T]) -> Callable[[], T]:
        self._known = self._membership()
        return partial(self._call, job)

    def _call(self, job: Callable[[Objects], T]) -> T:
        """Runs in a pool's thread."""
        try:
            return job(self.objects(self._known_membership()))
        except ValueLost as error:
            if error.reason == "other_key":  # While the key is being changed, another node can read it.
                raise StoreUnavailable(str(error.__cause__), reason=error.reason) from error
            raise


def reserving(size: int, ttl_ms: int, level: int) -> ReserveObject:
    """Returns the command that reserves an object in a cluster at this protocol level."""
    if level < ReserveUniqueObject.since:
        return ReserveObject(size, ttl_ms)
    unix_ms, nonce = max(0, int(time.time() * 1000)), secrets.randbits(NONCE_BITS)
    return ReserveUniqueObject(size, ttl_ms, unix_ms=unix_ms, nonce=nonce)
