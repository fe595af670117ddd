"""Disk space: how much is left, and what a node does when it runs short.

**The problem.** A node can free space only by first using more: a delete needs space in the journal, and the
journal shrinks only after a new snapshot. So a node must stop accepting data while it can still do both, and
a leader must also stop for the followers that it needs for a majority.

    stages.py         the rules, as pure functions: how full a disk is, and what the node does about it
    space.py          measures this node's disk, sizes the reserve, and asks for early snapshots
    peer_headroom.py  what the other members report about their disks
    admission.py      stops writes when a disk that they need is full
    history_trim.py   discards old revisions to free space

`server/capacity_check.py` takes the readings. The engine and the journal only carry out what is decided here:
`storage/journal/reserve.py` holds the reserved files, and a write of the journal that finds the disk full
waits.

All of this runs on the node's event loop, except that `space.py` touches the disk on an executor thread.
"""
