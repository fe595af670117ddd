"""Values in the store: with `--values-in-store`, the store of the backups also holds values, and memory is
their cache.

**The problem.** Memory limits how much a cluster holds, and the log limits the size of a value. The store has
neither limit, but it is slow, and it can be down.

**One rule.** Whether a value is in the store is replicated state. Whether it is cached is each node's own
business. The state machine never reads the store, so a slow store cannot stall the log. A record holds either
its value or a reference to it, and the node that responds to a client resolves the reference.

    objects.py    the format of an object, and blocking reads and writes that verify it
    copies.py     falls back to the other stores; `inventory.py` says which objects a store must have
    store.py      runs those calls in bounded thread pools (`pool.py`), for the event loop
    cache.py      this node's cache of cold values
    resolver.py   replaces references with values in records, changes and results, for every read path
    transfer.py   streams large values in and out; `second_copy.py` writes them to the mirror too
    mirror_writer.py   writes new values to the mirror, and knows whether it works
    mover.py      the leader moves values from memory into packs (`packs.py`), out of sparse ones, and back
    garbage.py    the leader deletes the objects that nothing needs
    copying.py    copies and verifies a state's values, for restores and drills
    digests.py    verifies objects against the digests in their keys
    scrub.py      finds and repairs damage; `scrubbing.py` runs its rounds
    healer.py     does the same for the backups in a store
    replica.py    gives a store what it lacks, from any other; `mirroring.py` does that for the mirror
    retention.py  the backup window that the members agree on
    backed_up.py  decides which objects a mirror still needs for its own backups
    move.py       moves the cluster to another store, once `store_votes.py` finds a majority; its steps
                  are in `move_switch.py` and `move_finish.py`, and both use `move_copy.py`
    maintenance.py   runs the scrub, the mirror and moves on the leader, as the jobs of `jobs.py`
    status.py     the status document and the metrics
"""
