"""Simulates whole nodes in virtual time: `raftkv serve` as shipped, from HTTP bytes to fdatasync.

One process simulates all hosts and clients. The seed determines the entire run, so every failure reproduces.

    scripts/campaigns/simulate.py --program --seeds 100             three nodes; --nodes 5 for five
    scripts/campaigns/simulate.py --program --seed 20 --trace       one seed, with every event and log line
    scripts/campaigns/simulate.py --program --values --seeds 100    only seeds that keep values in the store
    scripts/campaigns/simulate.py --program --mutant all            every mutant of `mutants.py`

The modules:

    shape.py          a seed's scenario and settings; thresholds.py shrinks raftkv's internal limits
    world.py          one run, from the first election to the final checks
    system.py         the operating system boundary: clocks, randomness, threads, disks
    process.py        one event loop per process, which can be killed or paused
    network.py        in-memory TCP: delays, partitions, resets, half-open connections, slow readers
    node.py           one member on its host, and the hooks that observe it
    store.py          the object store that the cluster backs up to
    values.py         runs with `--values-in-store`, and their oracles
    store_world.py    runs with a mirror and an operator of the stores (`--stores`), in store_operator.py;
                      places.py has their stores, recoverability.py their oracle, store_mutants.py their bugs
    slow_world.py     runs whose slowness never heals (`--slow`), with the episodes and oracles of
                      slow_operator.py; slow_mutants.py has their bugs
    recovery_world.py a recovered cluster, or a copy, beside the machines of the old one
    history_world.py  rolled-back and wiped disks (`--histories`), with the oracle of history_oracle.py
                      history_members.py has the members that disagree in those runs, and their oracle;
                      history_copies.py has their nightly copies and tokens
    retry_world.py    writes that are repeated for days, under long-lived idempotency keys (`--retries`)
    queue_world.py    producers and workers of a queue, through one fault after another (`--queues`)
    sites_world.py    priorities, a distant voter, changes of role, and rehearsals of a recovery (`--sites`)
    clients.py        clients for specific faults and scenarios
    administrator.py  membership changes, snapshots and rolling restarts
    planned_work.py   an operator who restarts, moves, removes and copies nodes while nothing else goes wrong
    unfit.py          nodes that are alive, but unfit
    claims.py         an operator who acts on what the cluster says about its health
    service.py        the oracles for service and readiness, for planned work and unfit nodes
    aftermath.py      the oracle for recovery, with which every run ends, and clients that cause bursts
    faults.py         fault injection
    small_volumes.py  a client that fills the volumes, and deletes its keys again
    log.py            the log of changes, for the checker

The random clients, the reference model and the checker are in `tests/model`. The parent package simulates the
engine alone, and is several times faster.
"""
