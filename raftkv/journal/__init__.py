"""The journal: the Raft log on this node's disk.

**The problem.** A vote or an acknowledged write must survive any crash, but syncing a disk is slow, and disks
fail in confusing ways. After a failed sync, the kernel may report the next one as successful although the
data is lost. After a power cut, the last write may be there in parts. A start must tell such an unfinished
write, which nobody was promised, from damage to older data.

So everything that arrives while the disk is busy becomes one frame, written with one sync. Only the last
frame can be unfinished, and its missing sectors show it. A start removes it and refuses any other damage. A
failed write is never retried: the node stops and reads the disk again.

**Where to start.**

    wal.py          what consensus uses: the log in memory, and its way to the disk
    writer.py       what is done with the disk, and in which order
    kernel_sync.py  syncs without a thread, where the kernel can
    record.py       every byte of the format
    recovery.py     what a start decides, as a table over every case
    reader.py       reads entries that have left memory, for a follower that is behind
    disk.py         the only access to the file system; the tests replace it by one that fails

**Concepts.**

- A **segment** is a file, a **frame** one synced write, a **record** one change in it.
- A **position** counts records and only grows. Raft's indexes don't: after a truncation they are used again.
- **Compaction** deletes segments that a snapshot covers.
"""
