"""Reads, writes, watches, leases and locks, independent of the protocol that requested them.

**The problem.** Any node accepts any request, but only the leader can append to the log, and any node may be
behind, overloaded or partitioned. Every write still needs an outcome by its deadline: applied, not applied,
or unknown. This package provides that for both APIs. It does not authorize requests; `api/` does. Handlers
read the state machine directly once `reads.py` has found it fresh enough.

**Where to start.**

    kv_service.py        `KVService` connects the parts; `consensus.py` is what it needs from the node
    reads.py             waits until this node's data is fresh enough for a read
    queries.py           lookups and read-only transactions that wait for the store or for a thread
    writes.py            proposes or forwards a write and reports its outcome; `admission.py` has the limits
    forwarded_writes.py  authorizes and admits the writes that followers send to the leader
    idempotency.py       tracks the idempotency keys of writes in flight
    cold_writes.py       proposes a write again with the values that it needs from the store
    reservations.py      reserves objects in the store for uploads
    stored_values.py     turns values in the store on and off, and runs the leader's work on them
    announcements.py     tells the cluster about this member's settings for the store
    scans.py             a range of any size at one revision, read in steps; `past.py`: at an earlier one
    exports.py           limits the number of concurrent exports
    watches.py           schedules watchers and reports their progress; `watchers.py` has their states
    feeds.py             encodes their messages; `backlog.py` shares the history among feeds that catch up
    feed_index.py        finds the feeds that a changed key belongs to
    first_change.py      the watcher of a caller that only waits for a change
    leases.py            renews leases in batches
    locks.py             waits for locks and elections; `coordination.py` defines their keys
    lock_claims.py       writes and removes a request's key in the queue of a lock
    capacity.py          rejects writes that add data when space is short; `resources.py` measures that space
    readings.py          measurements, from which `disks.py`, `memory.py` and `quota.py` decide what is short
    history_cut.py       shortens the history while the disk is low
    outcome_expiry.py    expires the outcomes of keyed writes while no other writes do
    older/               what differs while the cluster has members of an earlier release

**Concepts.**

- A request is **admitted** or rejected at once. Queues are bounded, so an overloaded node fails fast.
- **Freshness** is what a read must include: every acknowledged write, a given revision, or whatever this node
  has applied.
- A retry under a known **idempotency key** gets the stored result, even when the node is overloaded.
"""
