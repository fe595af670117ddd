"""The composition root: the only package that may import all others.

**The problem.** A node's parts depend on each other, so they must start in one order and stop in the reverse,
also when the start fails halfway. Everything here runs on the node's event loop, except for the threads that
write the log and trim the heap.

**A node.** These change nothing process-wide, so `raftkv.embedded` uses them too.

    node.py            starts a node, and stops it in order
    wiring.py          builds its objects from a `Config`
    capacity_check.py  measures disk and memory
    client_url.py      checks that the node's advertised URL leads to it

**The process** of `raftkv serve`:

    main.py            signals and exit codes
    logs.py            the log's format, and a writer that never blocks
    systemd.py         notifies the service manager
    allocator.py       tunes malloc
    preflight.py       `--check`: tests the settings, certificates and addresses
    replace_lost.py    `--replace-lost`: re-adds a member that has lost its disk
"""
