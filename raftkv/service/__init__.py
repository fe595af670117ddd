"""What a client can ask of a node, without any HTTP.

**The problem.** Any node takes any request, but only the leader can write, and any node may be behind, busy
or cut off. Clients need a clear answer in time: done, not done, or unknown. This package turns a request into
that answer. The HTTP layer above only translates.

**Where to start.**

    kv_service.py     `KVService` brings the parts together
    reads.py          waits until this node's data is fresh enough
    writes.py         accepts or refuses a write, and follows it to its outcome
    idempotency.py    each keyed write happens once
    ranges.py         pages of keys; `exports.py`: all keys at one revision
    scans.py          a range of any size at one revision, read in steps
    watches.py        schedules watchers and reports their progress; `feeds.py` encodes their messages
    past.py           the data at an earlier revision
    leases.py         renews leases, in batches
    locks.py          waits for locks and elections; `coordination.py` reads their keys
    capacity.py       refuses writes that grow when the quota, the disk or the memory is short

**Concepts.**

- A request is **admitted** or refused at once. Every queue has a limit, so an overloaded node refuses quickly
  instead of answering late.
- **Freshness** says what a read must include: every acknowledged write, a certain revision, or whatever this
  node has.
- A known **idempotency key** is answered from memory, whatever else is full.
"""
