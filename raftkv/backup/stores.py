"""The stores that one node can reach, and which of them is the cluster's.

The replicated membership lists the cluster's stores by id (`StoreList`). The primary one is called the
*recorded* store. A node's flags say how to reach stores, and which one its operator wants: its *own* store
(`--snapshots`). The two differ during a migration (`backup/repair/migration.py`), and on a node with outdated
flags. Such a node still uses the recorded store, for its backups and for its clients' values.

A recorded URL is only a hint where to look, because it leaves out which Ceph cluster is meant. A node tries
each *route* (a connection with particular settings) that it has to that URL, and reads the id there.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Protocol

from raftkv.backup.buckets.bucket import Bucket, LazyBucket
from raftkv.backup.layout.store import BackupStore
from raftkv.errors import ConfigError, StoreUnavailable
from raftkv.model import Membership, StoreIdentity, StoreList

Addresses = Callable[[str], Sequence[str]]  # completes a recorded URL in every way that might lead there


class OpenBucket(Protocol):
    def __call__(self, url: str, *, encrypted: bool) -> Bucket:
        """Opens a store that no flag names. Without `encrypted`, the node's backup keys are not used."""


def _cannot_open(url: str, *, encrypted: bool) -> Bucket:
    raise ConfigError(f"{url} is neither this node's --snapshots nor its --mirror")


class Stores:
    """Remembers which store each of this node's routes has led to.

    `own` is the node's `--snapshots`, and `mirror` its `--mirror`. For further routes, `addresses` completes
    a recorded URL, and `open_bucket` opens each result.

    The event loop and the jobs' threads share it. Methods that block say so, and must not run on the loop.
    """

    def __init__(
        self,
        own: BackupStore,
        mirror: BackupStore | None = None,
        open_bucket: OpenBucket | None = None,
        addresses: Addresses | None = None,
    ) -> None:
        self.own = own
        self.own_id = ""  # The store id last read at `own`, or "". The node announces it to the cluster.
        self.mirror = mirror
        self._from_flags: dict[str, list[BackupStore]] = {}  # the routes `own` and `mirror`, by URL
        for store in filter(None, (own, mirror)):
            self._from_flags.setdefault(store.url, []).append(store)
        self._open_bucket = open_bucket or _cannot_open
        # The routes that no flag names, by URL and by whether they use the node's backup keys.
        self._opened: dict[tuple[str, bool], list[BackupStore]] = {}
        self._addresses = addresses or (lambda url: [url])
        self._ids: dict[BackupStore, str] = {}  # The store id that each route has led to.
        self._lock = threading.Lock()  # so that two threads don't open the same routes

    def of(self, recorded: StoreIdentity | None) -> BackupStore:
        """Returns the best known route to a store, or this node's own store if none is recorded yet. It does
        no I/O, so check the identity before writing there."""
        return self.own if recorded is None else self._routes(recorded)[0]

    def has_found(self, identity: StoreIdentity) -> bool:
        """Whether the route that `of` returns has led to this store before."""
        return self._ids.get(self.of(identity)) == identity.id

    def describe(self, identity: StoreIdentity) -> str:
        """Returns the store's URL, with its id if this node's own store is another one with that URL."""
        if self.own in self._routes(identity)[1:]:
            return f"{identity.url} (the one with the id {identity.id})"
        return identity.url

    def name_of(self, store: BackupStore) -> str:
        """Tells routes with the same URL apart."""
        return f"{store.url} #{self._all_routes().index(store)}"

    def with_bucket(self, guarded: Bucket) -> BackupStore:
        """Returns the route that a job's bucket belongs to, even if the cluster has switched stores since."""
        return next(each for each in self._all_routes() if each is not None and each.guarded is guarded)

    def _all_routes(self) -> list[BackupStore | None]:
        return [self.own, self.mirror, *chain(*self._opened.values())]

    def _routes(self, identity: StoreIdentity) -> list[BackupStore]:
        """First come those that have led to the store, and last those that have led to another one."""
        routes = self._from_flags.get(identity.url, []) + self._routes_without_flag(
            identity.url, encrypted=True
        )
        return sorted(routes, key=lambda route: (self._ids.get(route) != identity.id, route in self._ids))

    def mirror_of(self, recorded: StoreIdentity | None) -> BackupStore | None:
        """Returns the mirror, unless this node has none or the cluster uses it as its store."""
        return None if self.of(recorded) is self.mirror else self.mirror

    def read_own_id(self, cluster: str, recorded: StoreIdentity) -> str:
        """Reads the id of this node's own store into `own_id`, and returns it. Blocks, and raises
        StoreUnavailable.

        If that store has another id and none of this cluster's backups, the route is not remembered as
        leading elsewhere. It may only be what a mount point shows while the right file system is not
        mounted.
        """
        found = self.own.id() or ""
        if found == recorded.id or self.own.has_backups(cluster):
            self._ids[self.own] = found
        elif self._ids.get(self.own) != recorded.id:
            self._ids.pop(self.own, None)
        self.own_id = found
        return found

    def is_own(self, identity: StoreIdentity) -> bool:
        """Whether this store has been found at this node's `--snapshots`."""
        return self.of(identity) is self.own and self.has_found(identity)

    def check_recorded(self, membership: Membership) -> StoreList:
        """Returns the cluster's stores. Blocks, and raises StoreUnavailable unless the best route leads to
        the primary."""
        store, listed = self.of(membership.store), membership.stores
        if listed is None:
            raise StoreUnavailable(
                f"the cluster has not registered the backup store {store.url} yet", reason="not_ready"
            )
        store.ensure_identity(membership.cluster, listed.primary)
        return listed

    def source(self, cluster: str, identity: StoreIdentity) -> BackupStore:
        """Finds a store, to read from it. Blocks, and raises the StoreUnavailable of the best route.

        It may be unencrypted although this node has encryption keys, since a migration is how encryption is
        turned on."""
        routes = self._routes(identity)
        if self.has_found(identity):
            routes = routes[:1]
        errors: list[StoreUnavailable] = []

        def first_that_works(candidates: list[BackupStore]) -> BackupStore | None:
            for route in candidates:
                try:
                    # `ensure_identity` writes this id to a store whose own id is lost. That could mislabel
                    # another store, so only the best route may do it.
                    if route is routes[0] or route.id() == identity.id:
                        route.ensure_identity(cluster, identity)
                        return route
                except StoreUnavailable as error:
                    errors.append(error)
            return None

        found = first_that_works(routes)
        if found is None and any(error.reason == "not_encrypted" for error in errors):
            found = first_that_works(self._routes_without_flag(identity.url, encrypted=False))
        if found is None:
            raise errors[0]
        self._ids[found] = identity.id
        return found

    def _routes_without_flag(self, url: str, *, encrypted: bool) -> list[BackupStore]:
        """Returns the routes to a URL that don't come from a flag. They connect only when they are used."""
        with self._lock:
            if (url, encrypted) not in self._opened:
                openers = (
                    partial(self._open_bucket, each, encrypted=encrypted) for each in self._addresses(url)
                )
                self._opened[url, encrypted] = [BackupStore(LazyBucket(url, opener)) for opener in openers]
            return self._opened[url, encrypted]

    def close(self) -> None:
        """Closes every route. Blocks."""
        for store in self._all_routes():
            if store is not None:
                store.bucket.close()
