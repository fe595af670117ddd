"""Deterministic simulation of a cluster in one process, driven by one seed.

    scheduler.py     virtual time, and events of processes that can be paused and killed
    network.py       links with TCP semantics
    disk.py          a disk that loses unsynced writes
    bucket.py        an in-memory object store
    invariants.py    Raft's safety properties, checked incrementally after every event
    client.py        clients and their recorded history
    faults.py        the fault schedule, derived from the seed alone
    world.py         one run: connects the above to the processes under test
    node.py          the process under test: the real engine, journal and state machine
    stock.py         unmodified PySyncObj under the same fault schedules
    mutants.py       deliberate bugs that the invariants must detect
    program/         the whole server and its clients, simulated at the operating system boundary

`members.py`, `backups.py`, `quotas.py`, `read_lease.py`, `busy_writers.py` and `large_state.py` extend the
basic run with one feature each.

All randomness comes from `random.Random` streams derived from the seed, and PYTHONHASHSEED fixes the
iteration order of sets. A seed therefore always gives the same run, and
`scripts/campaigns/simulate.py --seed S --trace` replays it.
"""
