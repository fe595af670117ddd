"""The journal: the Raft log on this node's disk.

**The problem.** A vote or an acknowledged write must survive any crash, but syncing a disk is slow, and disks
fail in confusing ways. After a failed sync, the kernel may report the next one as successful although the
data is lost. After a power cut, only parts of the last write may be on disk. Recovery must distinguish such a
torn write, which was never acknowledged, from corruption of older data.

So everything that arrives while the disk is busy becomes one frame, written with one sync. Only the last
frame can be torn, and its missing sectors reveal that. Recovery drops it, and fails on any other damage. A
failed write is never retried: the node stops and reads the disk again. Only a lack of space for a new segment
has a known outcome, so then the journal waits.

**Where to start.**

    wal.py          the interface for consensus: changes to the log, and their group commits
    memory_log.py   the part of the log that is in memory
    batch.py        collects the records of the next group commit
    opening.py      the startup, which recovers the log and writes it again
    writer.py       writes, syncs and deletes segments in a crash-safe order; `segments.py` lists them
    kernel_sync.py  syncs without a thread, where the kernel can
    record.py       the format on disk, with `frame.py` and `segment_header.py`
    recovery.py     reads the log back at startup: `scan.py` checks frames, `replay.py` applies records
    in_place.py     the startup on a disk that is full
    reader.py       reads entries that have left memory, for a follower that is behind
    reserve.py      disk space that the node holds, so that it can recover from a full disk
    disk.py         a running journal's access to files; tests replace it to inject faults

**Concepts.**

- A **segment** is a file, a **frame** one synced write, a **record** one change in it.
- A **position** counts records and only grows. Raft's indexes don't: they are reused after a truncation.
- **Compaction** deletes segments that a snapshot covers.
"""
