"""Whole nodes in virtual time: `raftkv serve` as it ships, from HTTP bytes to fdatasync, and its clients.

One process plays several hosts. One seed decides everything that happens: one that fails once fails again.

    scripts/simulate.py --program --seeds 100             with three nodes; --nodes 5 with five
    scripts/simulate.py --program --seed 20 --trace       one of them: every event, and the nodes' logs
    scripts/simulate.py --program --values --seeds 100    only seeds that keep values in the store
    scripts/simulate.py --program --mutant all            plants each bug of `mutants.py`

Where to look:

    shape.py          what kind of run a seed is; thresholds.py shrinks raftkv's internal limits for it
    world.py          one run, from the first election to the verdict
    system.py         the line between raftkv and the world: clocks, randomness, threads, disks
    process.py        an event loop for each process; it can be killed, paused, or lose power
    network.py        connections in memory: delays, cuts, resets, half-open ends, slow readers
    workers.py        child processes and sockets for `--workers`
    node.py           one member on its host, and what is watched of it
    store.py          the store that the cluster backs up to
    values.py         the runs with `--values-in-store`, and their oracles
    clients.py        clients for particular faults and stories
    library.py        clients that use raftkv's own Python client
    administrator.py  members come and go, snapshots are taken, nodes are restarted one by one
    faults.py         what goes wrong
    log.py            the log of changes, for the checker

The random clients, the reference model and the checker are in `tests/model`.
`tests/sim` beside it plays the engine alone, a few times faster.
"""
