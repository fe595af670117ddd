"""The state machine: keys, values and the commands that change them. No I/O, no clock, no randomness.

**The problem.** Every node applies the same log and must end up with the same data, for years and across
releases. So a command's effect depends on the log alone, never on the order of a set or on a node's settings.
Time comes with the entries. Commands run one at a time, so a command's cost must not grow with the data.

**Where to start.**

    machine.py       applies the log, and commits or rolls back transactions
    operations/      one file per operation: its encoding, its effect, and who may request it
    command.py       the format of log entries; `work.py` counts the keys that a transaction would visit

The parts of the state:

    record.py        what is stored for one key
    history/         recent changes, for watches and reads at past revisions
    leases.py        keys that expire together; `claims.py` finds the holders of locks
    idempotency.py   outcomes that make a retried write apply once; `long_lived.py` keeps some for days
    tokens.py        tokens, users and roles
    quotas.py        limits for a prefix or a token; `usage.py` measures what a prefix holds
    queues.py        finds ready jobs; `queue_stats.py` counts jobs; `queue_allowance.py` lets queues drain
    objects.py       the objects in the backup store that hold offloaded values
    image.py         a point-in-time view of all parts, which stays valid while writes continue
    state_hash.py    a hash of every change, which nodes compare to detect divergence

What they are built from:

    table.py         an ordered table, stored in small blocks; `block_slices.py` reads its ranges
    prefixes.py      converts between prefixes and ranges of keys
    sorting.py       orders a range by key, value or revision; `glob.py` matches keys against patterns
    collector.py     keeps Python's garbage collector away from the data

**Concepts.**

- Each write that changes a key gets the next **revision**. A transaction's writes share one.
- The only time here is the log time that each entry carries (`command.py`).
- `apply` never raises. "Not a number" or "the condition is false" are results, and the same on every node.

**Threads.** A machine belongs to one thread at a time, so nothing here has a lock. A node's current machine
belongs to the event loop. Another thread may `load` a new one, work on a `copy`, or `discard` a replaced one.
"""
