"""Keeps the cluster's stores complete: the scrub, the mirror, and migrations to another store.

The *mirror* is an optional second backup store (`--mirror`). The *scrub* is the leader's periodic
verification of the backup store, and the mirror is verified at the same interval. A *migration*, also called
a *move*, takes the cluster to another store.

**The problem.** A store can lose objects, and separate repairs would disagree about what is lost. So all
three are the same work with other settings: one repair pass for each store, which finds out what the store
lacks, and supplies that from any other.

What no store has goes into the store's record of damage (`backup/layout/damage.py`), from which the status,
the alarms and the available restore points derive.

    replica.py       the pass; start here
    backups.py       what it does with snapshots and the log
    check.py         verifies a single backup, for the backup commands and for test restores
    schedule.py      when it reads what
    scrub.py         the passes for the cluster's store, and their status
    mirroring.py     the passes for the mirror, and its retention
    migration.py     the passes and the other steps of a migration
    maintenance.py   runs the three on the leader, as the jobs of `jobs.py`

**Threads.** A job works in repeated rounds. Each is a coroutine on the event loop, which passes whatever
blocks to the job's own thread and awaits it. So its state needs no lock.
"""
