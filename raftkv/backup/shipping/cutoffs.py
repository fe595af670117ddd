"""Keeps the evidence that tells another history in a store from a gap in its backups. No I/O.

A store is compared with the journal (`history_check.py`), and a mirror with the store (`comparison.py`). But
both drop old entries, after which a store that was merely unreachable looks like one that was written before
a rollback. What still tells them apart is the store's *cutoff*: the first log index that this cluster has
never sent there.

    this cluster's log     1 ........ 50 | 51 ...... (compacted) ...... 900 .... 950      cutoff: 51
    after an outage        1 ...... 48                                                    a gap
    after a rollback       1 ........ 50   51' .. 70'                                     another history

A leader always knows the cutoffs. Earlier leaders have sent nothing of its term, and its own uploads pass
through `admit`. If it can't confirm a store, or the cluster leaves one, it records the cutoff in the
membership, where it outlives restarts, elections and compaction. Nothing is sent to that store until a leader
has confirmed it and removed the record, so a record is never stale. An older release would ignore it, which
is why it needs a protocol level.

An election with working stores records nothing. So a leader may fail just before it would have recorded a
cutoff, and its successor's is then a few entries too high. A cutoff therefore also has fingerprints of the
entries before it. Those come from the journal, which keeps its entries until the cluster's store has them,
but does not wait for a mirror. Any restart may be a rollback, so a leader that follows one records the
cutoffs of all other stores immediately. Doing so for the cluster's store would delay its uploads until two
more entries are committed, and a cluster that stops again could not flush its log.
"""

from __future__ import annotations

import struct
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftkv.backup.shipping.position import Mark, Position
from raftkv.model import Cutoff, StoreIdentity

GRACE_S: Final = 2.0  # A comparison may take this long before the cutoff is recorded.
# A node that has matched no store since it started may have been rolled back. It waits for at most this
# many entries, so that the fingerprints still cover its term if it fails.
GRACE_ENTRIES: Final = 16
# These two keep the membership small enough for a handshake. The stores that were left first are forgotten.
FINGERPRINTS: Final = 64
CUTOFFS_MAX: Final = 8

_FINGERPRINT: Final = struct.Struct("<BH")  # the low bits of an entry's term, and of its log time


def excludes(cutoff: Cutoff | None, end: Mark | None) -> bool:
    """Whether this cluster can't have written backups that end with this entry."""
    if cutoff is None or end is None:
        return False
    if end.log_index >= cutoff.index:
        return True
    offset = (cutoff.index - 1 - end.log_index) * _FINGERPRINT.size
    if offset >= len(cutoff.fingerprints):
        return False
    own = Mark(end.log_index, *_FINGERPRINT.unpack_from(cutoff.fingerprints, offset))
    return own.differs_from(Mark(end.log_index, *_low_bits(end)))


def entries_to_prove(cutoff: Cutoff, last_index: int) -> range:
    """Returns the entries that must all be this cluster's to confirm a store that its cutoff `excludes`.

    Such a store can be sound, because an operator or a deposed leader may have copied later entries there.
    Its last entry alone proves too little: log time is rolled back with the disks, so a client that retries
    a write can cause the same entry in both histories. Their leaders' first entries record the wall time.
    """
    return range(min(last_index, max(cutoff.index, last_index + 1 - FINGERPRINTS)), last_index + 1)


@dataclass(slots=True)
class _Target:
    """What the leader of one term knows about one store."""

    cutoff: Cutoff
    record_at: float | None  # when the cutoff is due to be recorded; None while the store is confirmed


class Cutoffs:
    """One node's knowledge of all its stores. A store whose id is not known yet has the id "".

    Call `observe` and `wanted` on the event loop. The other methods are also for the threads of jobs.
    `clock` is monotonic, in seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()  # No upload may be admitted while its store's cutoff is being proposed.
        self.term: int | None = None  # the latest term in which this node has led
        self._leads = False
        self.last_index = 0  # of this node's log, as of the last tick
        self._untouched = _Target(Cutoff(StoreIdentity("", ""), 0), 0.0)  # any store at the start of the term
        self._targets: dict[str, _Target] = {}
        self._recorded: tuple[Cutoff, ...] = ()
        self._listed: tuple[StoreIdentity, ...] = ()
        self._may_be_rolled_back = True
        self._startup_index = 0  # the end of the log at the first tick

    def observe(self, now: Position) -> None:
        """Call this on every tick."""
        with self._lock:
            self._recorded, self._leads, self.last_index = now.cutoffs, now.term is not None, now.last_index
            self._listed = () if now.stores is None else now.stores.written
            self._startup_index = self._startup_index or now.last_index
            if now.term is None:
                return
            if now.term != self.term:
                self._begin_term(now)
            for target in self._targets.values():
                if not target.cutoff.fingerprints:
                    target.cutoff = _with_fingerprints(target.cutoff, now)
            if self._may_be_rolled_back and now.applied >= now.term_start + GRACE_ENTRIES:
                self._end_grace()

    def of(self, store: StoreIdentity) -> Cutoff | None:
        """Returns the store's cutoff. A follower knows only a recorded one."""
        with self._lock:
            return self._lowest(store) if self._leads else self._record_of(store)

    def is_recorded(self, store: StoreIdentity) -> bool:
        return self._record_of(store) is not None

    def is_confirmed(self, store: StoreIdentity) -> bool:
        """Whether this node has confirmed the store since its last election, and has had no doubt since."""
        return self._targets.get(_key(store), self._untouched).record_at is None

    def confirm(self, store: StoreIdentity, last_index: int) -> None:
        """Notes that the store has this node's history, and that its backups end at `last_index`."""
        with self._lock:
            self._may_be_rolled_back, self._target(store).record_at = False, None
            self._raise(store, last_index)

    def rule_out_rollback(self) -> None:
        """Notes that a store had this node's history after it started, so `GRACE_ENTRIES` does not apply."""
        self._may_be_rolled_back = False

    def doubt(self, store: StoreIdentity, differing_index: int | None = None) -> None:
        """Notes that the store could not be read, or has changed unexpectedly. `differing_index` is that of
        an entry which it is proven to have from another history."""
        with self._lock:
            target = self._target(store)
            if target.record_at is None:  # One failed request is not worth two changes of the membership.
                target.record_at = self._clock() + GRACE_S
            else:
                self._end_grace()
            if differing_index is not None and differing_index < target.cutoff.index:
                target.cutoff = Cutoff(store, differing_index)

    def admit(self, store: StoreIdentity, last_index: int) -> bool:
        """Returns whether backups up to `last_index` may be sent now. If so, they count as sent."""
        with self._lock:
            if not self.is_confirmed(store) or self.is_recorded(store):
                return False
            self._raise(store, last_index)
            return True

    def wanted(
        self, in_use: Sequence[StoreIdentity], left: Iterable[StoreIdentity] = ()
    ) -> tuple[Cutoff, ...]:
        """Returns the cutoffs that the leader is to record, with a list of stores that drops those `left`.

        `in_use` are the stores in that list, and any others that this node's settings name.
        """
        with self._lock:
            for store in left:
                self._target(store).record_at = self._clock()
            known = (each.cutoff.store for each in self._targets.values())
            stores = {_key(each): each for each in (*known, *in_use)}.values()
            identified = {each.url for each in stores if each.id}
            wanted = {_key(each.store): each for each in self._recorded}
            for store in stores:
                if store.id:
                    wanted.pop(store.url, None)  # `_lowest` carries it over to the id.
                elif store.url in identified:
                    continue
                record_at, cutoff = self._target(store).record_at, self._lowest(store)
                if record_at is None:
                    wanted.pop(_key(store), None)
                elif cutoff is not None and (self.is_recorded(store) or self._clock() >= record_at):
                    wanted[_key(store)] = replace(cutoff, store=store)
            used = set(map(_key, in_use))
            kept = sorted(wanted, key=lambda key: (key in used, wanted[key].index, key))[-CUTOFFS_MAX:]
            cutoffs = tuple(wanted[key] for key in sorted(kept))
            self._recorded = tuple(dict.fromkeys((*self._recorded, *cutoffs)))  # until the next tick has them
            return cutoffs

    def _begin_term(self, now: Position) -> None:
        cutoff = _with_fingerprints(replace(self._untouched.cutoff, index=now.term_start), now)
        self.term, self._targets = now.term, {}
        self._untouched = _Target(cutoff, self._clock() + GRACE_S)
        if now.stores is not None and now.term_start <= self._startup_index + GRACE_ENTRIES:
            self._target(now.stores.primary)  # Only this store keeps its grace period.
            self._untouched.record_at = self._clock()

    def _target(self, store: StoreIdentity) -> _Target:
        if (key := _key(store)) not in self._targets:
            self._targets[key] = replace(self._untouched, cutoff=replace(self._own(store), store=store))
        return self._targets[key]

    def _own(self, store: StoreIdentity) -> Cutoff:
        """A store of format 1 gets its id only after this leader may have written to it."""
        return (self._targets.get(store.id) or self._targets.get(store.url) or self._untouched).cutoff

    def _record_of(self, store: StoreIdentity) -> Cutoff | None:
        """A record for a URL says nothing about a listed store, which has been written under another."""
        is_listed = any(each.id == store.id for each in self._listed)
        by_key = {_key(each.store): each for each in self._recorded}
        return by_key.get(store.id) or (None if is_listed else by_key.get(store.url))

    def _lowest(self, store: StoreIdentity) -> Cutoff | None:
        own = self._own(store)
        recorded = None if self.is_confirmed(store) else self._record_of(store)
        if recorded is not None and recorded.index <= own.index:
            return recorded
        return own if own.index else None

    def _raise(self, store: StoreIdentity, last_index: int) -> None:
        target = self._target(store)
        if 0 < target.cutoff.index <= last_index:
            target.cutoff = Cutoff(store, last_index + 1)

    def _end_grace(self) -> None:
        """This covers every store, because the others are not compared before the cluster's is."""
        for target in (self._untouched, *self._targets.values()):
            if target.record_at is not None:
                target.record_at = self._clock()


def _key(store: StoreIdentity) -> str:
    return store.id or store.url


def _with_fingerprints(cutoff: Cutoff, now: Position) -> Cutoff:
    if cutoff.index > now.last_index + 1:
        return cutoff
    indexes = range(max(cutoff.index - FINGERPRINTS, now.first_index), cutoff.index)
    packed = (_FINGERPRINT.pack(*_low_bits(now.mark(index))) for index in reversed(indexes))
    return replace(cutoff, fingerprints=b"".join(packed))


def _low_bits(mark: Mark) -> tuple[int, int]:
    return mark.term & 0xFF, mark.log_time_ms & 0xFFFF
