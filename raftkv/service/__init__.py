"""Reads, writes, watches, leases and locks, independent of the protocol that requested them.

**The problem.** Any node accepts any request, but only the leader can append to the log, and any node may be
behind, overloaded or partitioned. Every write still needs an outcome by its deadline: applied, not applied,
or unknown. This package provides that for both APIs. It does not authorize requests; `api/pipeline/` does.
Handlers read the state machine directly once the read barrier has found it fresh enough.

**Where to start.**

    kv_service.py     `KVService` connects the parts; `consensus.py` is what it needs from the node
    writes/           admits a write, proposes or forwards it, and reports its outcome
    reads/            the read barrier, lookups, ranges, earlier revisions and exports
    shares.py         shares the limits on reads and writes in flight among tokens
    watches.py        schedules watchers and reports their progress; `watchers.py` has their states
    watch_feeds.py    encodes their messages, once for all watchers of a range
    leases.py         renews leases in batches
    locks.py          waits for locks and elections; `lock_queue.py` reads their claims
    lock_list.py      finds the locks under a prefix
    queue_waiters.py  wakes one waiting worker for each job that is ready
    capacity.py       rejects writes that add data while the quota, the memory or a disk is short
    exhaustion.py     decides when memory is so low that updates must wait too
    resources.py      measures free memory and disk space
    stored_values.py  enables and disables tiered storage, and runs its background jobs
    reservations.py   reserves objects in the backup store for uploads

**Threads.** Everything here runs on the node's event loop, so nothing needs a lock. A long read that runs in
a thread works on a copy of the items (`reads/scans.py`).

**Concepts.**

- A request is **admitted** or rejected immediately. Queues are bounded, so an overloaded node fails fast.
- **Freshness** is what a read must include: every acknowledged write, a given revision, or whatever this node
  has applied.
- A retry under a known **idempotency key** gets the stored result, even when the node is overloaded.
"""
