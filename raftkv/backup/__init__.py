"""Backups: what a cluster keeps in a store outside its own disks, and how it gets it back.

**The problem.** A backup is needed on the worst day, when nobody can check it. A directory that isn't mounted
looks empty, a missing object looks like the end, and clocks lie. Each of these could turn a loss into a wrong
answer that looks right. Hence the one rule: **a restore returns everything up to the requested moment, or it
refuses and names the moments that it can return.** Nothing here takes an absence for an answer.

**Where to start.**

    bucket.py        what a store has to do; `directory.py`, `rados.py` and `s3.py` do it
    encrypted.py     encrypts for a store that isn't trusted
    store.py         the store's identity, and a catalogue for each cluster in it
    catalogue.py     which snapshots there are, and every decision about them
    snapshots.py     copies snapshots there and removes old ones
    stored_log.py    the committed log between the snapshots; `ranges.py` has its bytes
    format_1.py      the first release's format, which clusters at level 1 still write; also `format_1_log.py`
    backup.py        what a node does for all this, while it leads
    recovery.py      from the store to the data of one moment
    changes.py       which revisions changed certain keys

**Concepts.**

- An **object** is written once. A **register** can change, but only from the content that the writer has
  read. So a late write or a deposed leader does no harm.
- The cluster remembers the **identity** of its store. A place that doesn't show it gets nothing.
- A **range** is a piece of the log. It has the hash of the range before it, so gaps and foreign histories are
  noticed.
- **Log time** advances only with the leaders' monotonic clocks, and decides what is old enough to delete. A
  wrong wall clock can't delete a backup. If one was set back, some times exist twice, and a restore asks
  which one you mean.
- Snapshots **share** the chunks that did not change, but never with the snapshot before them. `catalogue.py`
  says how long a chunk stays.
- A large snapshot is **rare**: the log behind the last one has the same changes, and costs less.
- A snapshot is deleted only after the one that replaces it was read back completely.

`docs/backup-and-restore.md` describes the objects in a store and the commands.
"""
