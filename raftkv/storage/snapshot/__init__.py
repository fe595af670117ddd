"""Snapshots: all data of a node at one log index, on its disk.

**The problem.** A log can't grow forever, so it is replaced by the state that it produced. That state may be
large, and saving it must not delay clients. A crash must not leave something that looks like a snapshot, and
disks corrupt data over time.

So a snapshot is written in chunks, page by page, while the node keeps serving. Each chunk has a checksum in
the manifest. The manifest is renamed into place last, after everything else is synced: a snapshot is
complete, or it doesn't exist.

**Where to start.**

    codec.py       the format of chunks and of the manifest
    store.py       `SnapshotWriter`, and the interfaces for reading and writing snapshots
    directory.py   the directory in which a node keeps its snapshots
    encrypted.py   encrypts the files of that directory
    loader.py      verifies a snapshot, and loads it into a state machine
    replay_cost.py when an early snapshot is worth it, to shorten a restart

`raft/snapshots/` decides when to take one, and brings it to followers that are far behind.
`backup/` copies it to a store outside the cluster.
"""
