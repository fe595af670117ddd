"""The event loop's access to the objects in the backup store that hold offloaded values.

A call to the store blocks, possibly forever, so it runs in a thread. There are pools with a bounded number
of threads each. A paused store therefore cannot take the threads of the journal or of snapshots, and
large transfers and background work cannot delay reads of offloaded values.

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

from raftkv.backup.buckets.bucket import Bucket
from raftkv.backup.buckets.timeouts import BLOCKED, is_permission_denied
from raftkv.backup.expiry.agreed_retention import AgreedRetention
from raftkv.backup.expiry.retention import DEFAULT_RETENTION, Retention
from raftkv.backup.layout.markers import load_move
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.shipping.backup import Backup, Run
from raftkv.backup.shipping.epochs import Ancestry
from raftkv.backup.stores import Addresses, OpenBucket, Stores
from raftkv.backup.tiered.cache import Cache
from raftkv.backup.tiered.fallback import FallbackReader
from raftkv.backup.tiered.mirror_writer import MirrorWriter
from raftkv.backup.tiered.objects import Copies, Objects
from raftkv.backup.tiered.pool import CALL_S, Pool
from raftkv.backup.tiered.read_pool import ReadPool
from raftkv.errors import NotReady, StoreUnavailable, ValueLost
from raftkv.kv.operations.values import NONCE_BITS, ReserveObject, ReserveUniqueObject
from raftkv.model import Membership, StoreIdentity

T = TypeVar("T")


CONFIRM_POLL_S: Final = 0.02  # A comparison advances once in each tick of the node.
READ_THREADS: Final = 8
TRANSFER_THREADS: Final = 4  # Each holds up to three copies of a part.
BACKGROUND_THREADS: Final = 3  # For the offloader, the garbage collector, and checks of the store's identity.


class ValueStore:
    """What one node's readers, writers and background jobs share: its connections to the stores, the threads
    that call them, and the cache.

    `store`, `mirror` and `enabled` are this node's `--snapshots`, `--mirror` and `--values-in-store`. A node
    reads offloaded values even if it is not enabled. `membership` returns the committed membership, and
    `backup` the backup to the store that is recorded there. Both return None until the cluster has formed.
    `is_unreachable` returns whether this node's probes of that store keep failing.

    Use it on the event loop, except where a method says that it is for a thread or a pool.
    """

    def __init__(
        self,
        store: BackupStore,
        run: Run,
        membership: Callable[[], Membership | None],
        *,
        backup: Callable[[], Backup | None] = lambda: None,
        is_unreachable: Callable[[], bool] = lambda: False,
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
        self._membership = membership
        self._backup = backup
        self.ancestry = Ancestry()
        # The membership when the latest job was submitted. Threads use this copy, because they must not read
        # the engine's membership. It is None until a job is submitted in a cluster that has formed.
        self._known: Membership | None = None
        # For the scrub to verify: the numbers of objects that were found missing or damaged. Any thread may
        # add one. Only the scrub removes them.
        self.suspects: Final[set[int]] = set()
        self.lost: frozenset[int] = frozenset()  # On the leader, the objects that are recorded as lost.

        self.reads = ReadPool("values-read", READ_THREADS, run, self._bind)
        self.transfers = Pool("values-transfer", TRANSFER_THREADS, run, self._bind)
        self.background = Pool("values-background", BACKGROUND_THREADS, run, self._bind)
        # A mirror or an old store that hangs must not take the threads of the cluster's store.
        self._probes = Pool("values-probe", 1, run, self._bind)
        self.mirror = MirrorWriter(
            self.stores,
            membership,
            self._known_membership,
            self.ancestry,
            background=Pool("values-mirror", 1, run, self._bind),
            transfers=Pool("values-copy", TRANSFER_THREADS, run, self._bind),
        )

        def with_fallback(pool: ReadPool, name: str, threads: int) -> FallbackReader:
            fallback = ReadPool(name, threads, run, self._bind_to_mirror)
            return FallbackReader(pool, fallback, lambda: bool(self._mirrors(self.recorded)), is_unreachable)

        # Downloads don't share the threads of uploads, which may all be blocked.
        downloads = ReadPool("values-download", TRANSFER_THREADS, run, self._bind)
        self.downloads = with_fallback(downloads, "values-fallback-transfer", TRANSFER_THREADS)
        reader = with_fallback(self.reads, "values-fallback-read", READ_THREADS)
        self.cache = Cache(reader.submit, cache_bytes_max)

    @property
    def backup(self) -> Backup | None:
        return self._backup()

    @property
    def divergence(self) -> StoreUnavailable | None:
        """How the store's history differs from this node's, if the backup has found that it does."""
        return None if self.backup is None else self.backup.log_shipper.divergence

    @property
    def is_confirmed(self) -> bool:
        """False while a backup has yet to confirm that the store has this node's history."""
        return self.backup is None or self.backup.log_shipper.is_confirmed

    @property
    def rollbacks(self) -> int:
        """How often the store was found to lack log entries that it once had."""
        return 0 if self.backup is None else self.backup.log_shipper.rollbacks

    @property
    def recorded(self) -> StoreIdentity | None:
        """The cluster's store, or None until a leader has recorded one."""
        membership = self._membership()
        return None if membership is None else membership.store

    @property
    def url(self) -> str:
        return self.stores.of(self.recorded).url

    @property
    def members(self) -> tuple[str, ...]:
        membership = self._membership()
        return () if membership is None else membership.names

    @property
    def ready(self) -> bool:
        """Whether objects may be written: a store is recorded."""
        return self.recorded is not None

    def may_delete(self) -> bool:
        """Whether the store is known to have this node's history, so that the replicated list of objects says
        what is garbage there. Raises StoreUnavailable if it is known to have another."""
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
        self.stores.check_recorded(self._known_membership())

    async def wait_until_writable(self, pool: Pool, timeout_s: float = CALL_S) -> None:
        """Like `check_identity`, but also waits for the comparison of the histories, as after a restart."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        await pool.submit(self.check_identity, timeout_s=timeout_s)
        while (backup := self.backup) is not None and not backup.log_shipper.was_confirmed:
            self.check_history()
            if clock() + CONFIRM_POLL_S >= deadline:
                raise self._unconfirmed()
            backup.log_shipper.compare_soon()
            await asyncio.sleep(CONFIRM_POLL_S)

    def check_before_deleting(self, objects: Objects) -> None:
        """Like `check_identity`, but also makes sure that no other history has appeared in the store."""
        self.check_identity(objects)
        if (backup := self.backup) is not None and not backup.log_shipper.is_still_confirmed():
            raise self._unconfirmed()

    def _unconfirmed(self) -> StoreUnavailable:
        return StoreUnavailable(
            "the backup store is not yet known to have this cluster's history, so nothing is written there. "
            "If this persists, run `raftkv doctor`",
            reason="timed_out",
        )

    async def reach(self, identity: StoreIdentity) -> BackupStore | None:
        """Finds one of the cluster's stores. Returns None if it is lost, down or hung, and raises nothing,
        because the cluster must be able to leave such a store."""
        with suppress(StoreUnavailable):
            return await self._probes.submit(lambda objects: self.stores.source(objects.cluster, identity))
        return None

    async def reach_all(self, identities: Iterable[StoreIdentity]) -> list[BackupStore]:
        return [store for each in identities if (store := await self.reach(each)) is not None]

    def objects(self, membership: Membership) -> Copies:
        """Returns the cluster's objects, for use in a thread."""

        def on_lost(error: ValueLost) -> None:
            # Everything seems missing in a directory that is not mounted, and damaged without the backup key.
            if error.reason in ("missing", "damaged"):
                self.stores.check_recorded(membership)
            self.suspects.add(error.number)

        bucket = self.stores.of(membership.store).guarded  # It tells an unreadable object from an outage.
        return Copies(bucket, membership.cluster, partial(self._other_buckets, membership), on_lost)

    def _mirrors(self, recorded: StoreIdentity | None) -> list[Bucket]:
        """Returns the other stores that this node's flags name. While the cluster fails over to its mirror,
        `--snapshots` names that."""
        stores, current = self.stores, self.stores.of(recorded)
        return [each.guarded for each in (stores.own, stores.mirror) if each and each is not current]

    def _other_buckets(self, membership: Membership) -> Iterator[Bucket]:
        """Yields every other place that may have an object. Those that take I/O to find come last."""
        stores, cluster = self.stores, membership.cluster
        current = stores.of(membership.store)
        yield from self._mirrors(membership.store)
        leaving = list(membership.leaving)
        if membership.store is not None and not stores.has_found(membership.store):
            leaving.append(membership.store)  # It may be at another address, or unencrypted.
        with suppress(StoreUnavailable):
            leaving += load_move(current, cluster).document.needed
        for identity in dict.fromkeys(leaving):
            with suppress(StoreUnavailable):
                if (source := stores.source(cluster, identity)) is not current:
                    yield source.guarded

    def _known_membership(self) -> Membership:
        if self._known is None:
            raise NotReady("the cluster has not formed yet")
        return self._known

    def _bind(self, job: Callable[[Copies], T]) -> Callable[[], T]:
        """Copies the membership for the threads. A pool calls this on the event loop, for each new job."""
        self._known = self._membership()
        return partial(self._call, job)

    def _bind_to_mirror(self, job: Callable[[Copies], T]) -> Callable[[], T]:
        """Like `_bind`, for a read that must send nothing to the recorded store."""
        membership, mirrors = self._membership(), self._mirrors(self.recorded)

        def read() -> T:
            if membership is None or not mirrors:  # The cluster may have just switched stores.
                raise NotReady("this node has no mirror to read from")
            return job(Copies(mirrors[0], membership.cluster, lambda: mirrors[1:], on_lost=lambda _: None))

        return read

    def _call(self, job: Callable[[Copies], T]) -> T:
        """Runs in a pool's thread."""
        try:
            return job(self.objects(self._known_membership()))
        except ValueLost as error:
            # During a rotation of the backup key, another node may be able to read it.
            if error.reason == "other_key":
                raise StoreUnavailable(
                    str(error.__cause__), reason=error.reason, cause="value_unreadable"
                ) from error
            if error.reason == BLOCKED:  # Requests for this object hang, which may be temporary.
                raise StoreUnavailable(
                    str(error.__cause__), reason="timed_out", cause="value_unreadable"
                ) from error
            # During a move, the value may be in a previous store that is down.
            if self._known_membership().leaving or is_permission_denied(error.__cause__):
                error.cause = "value_unreadable"
            raise


def reserving(size: int, ttl_ms: int) -> ReserveObject:
    """Returns the command that allocates a new object's number."""
    unix_ms, nonce = max(0, int(time.time() * 1000)), secrets.randbits(NONCE_BITS)
    return ReserveUniqueObject(size, ttl_ms, unix_ms=unix_ms, nonce=nonce)
