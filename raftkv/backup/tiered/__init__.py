"""Tiered storage: with `--values-in-store`, the backup store also holds values, and memory is
their cache.

**The problem.** Memory limits how much a cluster holds, and the log limits the size of a value. The store has
neither limit, but it is slow, and it can be down.

A value in the store is *offloaded*, and is of one of two kinds. A *large* value exceeds `--value-bytes-max`,
and is written there directly. A *cold* value was moved there from memory. Where the code contrasts offloaded
values with large ones, as `record.offloaded_bytes` does, it means the cold ones.

**One rule.** Whether a value is in the store is replicated state. Whether it is cached is up to each node.
The state machine never reads the store, so a slow store cannot stall the log. A record holds either its value
or a reference to it, and the node that responds to a client resolves the reference.

    objects.py         the format of an object, and blocking reads and writes that verify it
    store.py           runs those calls in bounded thread pools (`pool.py`), for the event loop
    read_pool.py       detects blocked reads, and keeps them from starving the others
    fallback.py        reads from the mirror while the store does not respond
    cache.py           this node's cache of offloaded values
    resolver.py        replaces references with values in records, changes and results, for every read path
    transfer.py        streams large values in and out
    mirror_writer.py   writes new values to the mirror, and knows whether it works
    offload.py         the leader moves values from memory into packs, and back
    garbage.py         the leader deletes the objects that nothing needs
    inventory.py       which objects a store must have, for the cluster and for its own backups
    copying.py         copies and verifies a state's values, for restores and drills
    status.py          the status document and the metrics

`raftkv/backup/repair` verifies the store, keeps the mirror up to date, and migrates to another store.

**Threads.** All state here belongs to the event loop. Threads only call the store, and their results arrive
on the loop, so it needs no locks unless a class says otherwise.
"""
