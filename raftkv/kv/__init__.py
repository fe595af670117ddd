"""The state machine: keys, values and the commands that change them. No I/O, no clock, no randomness.

**The problem.** Every node applies the same log and must end up with the same data, for years and across
releases. So a command's effect depends on the log alone, never on the order of a set or on a node's settings.
Time comes with the entries. Commands run one at a time, so a command's cost must not grow with the store.

**Where to start.**

    operations/      one file per operation: its encoding, its effect, and who may request it
    machine.py       applies the log
    command.py       the format of log entries
    table.py         an ordered table, stored in small blocks; `portions.py` reads its ranges
    record.py        what is stored for one key
    columns.py       reads a field of a whole block of records at once
    changes.py       the changes of the entry or the transaction that is being applied
    undo.py          commits or rolls back a transaction
    history.py       recent changes, for watches and reads at past revisions
    eviction.py      decides which changes leave the history
    bounds.py        which revisions can be read; `adoption.py` makes them jump after a restore
    segment.py       a part of the history, and the index of its keys
    history_pages.py the history in a snapshot; `format_5.py` is the same for older releases
    sorting.py       orders a range by key, value or revision
    past.py          reads a range at a past revision
    idempotency.py   stored outcomes, so that a retried write is applied once; `results.py` encodes them
    tokens.py        tokens, users and roles
    leases.py        keys that expire together
    lock_holders.py  finds the holder of a lock
    objects.py       the objects in the store that hold values
    work.py          counts the keys that a transaction would visit
    image.py         a point-in-time view that stays valid while writes continue

**Concepts.**

- Each write that changes a key gets the next **revision**. A transaction's writes share one.
- **Log time** is the only time here: a monotonic count of milliseconds, carried in each entry.
- `apply` never raises. "Not a number" or "the condition is false" are results, and the same on every node.
- The **state hash** covers every change to the data. Nodes compare it to detect divergence.
"""
