"""Backups: copies of a cluster's data in an external store, and restores from them.

**The problem.** A backup is needed when nothing is left to check it against. An unmounted directory looks
empty, a missing object looks like the end of the log, and clocks can be wrong. Each of these could turn data
loss into a plausible but wrong restore. Hence the one rule: **a restore returns everything up to the
requested point, or it fails and names the points that it can restore.** Absence is never taken as evidence.

**Where to start.**

    bucket.py        the storage interface, implemented by `directory.py`, `rados.py` and `s3.py`
    encrypted.py     encryption for an untrusted store; `wrappers.py` has the other wrappers of a bucket
    stores.py        the stores that a node can reach, and which is the cluster's; also `enrolment.py`
    store.py         the store's identity, and each cluster's catalogue; also `rebuild.py`, `markers.py`
    catalogue.py     what a store has of a cluster; `publishing.py`, `retention.py` and `stretches.py` decide
    snapshots.py     writes `uploads.py`, which `snapshot_reader.py` reads; `pruning.py`, `sweeper.py` remove
    stored_log.py    the log between snapshots, made of `ranges.py`; also `log_reader.py`, `log_pruning.py`
    older/           the first release's format, which clusters at level 1 still write
    backup.py        runs this on the leader: `snapshot_shipper.py`, `snapshot_schedule.py`, `snapshot_job.py`
    log_shipper.py   sends the log: `position.py`, `log_additions.py`, `leader_clocks.py`, `history_check.py`
    timeline.py      which moments a store has; `moments.py` finds the log entry of a time
    recovery.py      restores one, through `replayer.py`, `replay.py`, `stored_tokens.py` and `download.py`
    restorable.py    decides which objects of values the backups still need
    mirror.py        copies the backups into a second store; also `mirror_identity.py`, `any_copy.py`
    repair.py        finds damage and repairs it from any other copy; `schedule.py` says when to look
    changes.py       finds the revisions that changed given keys

**Concepts.**

- An **object** is immutable. A **register** changes only by compare-and-swap, so a delayed write or a deposed
  leader does no harm.
- The cluster records the **identity** of its store, and writes nothing to a location that lacks it.
- A **range** is a segment of the log. It has the previous one's hash, which reveals gaps and divergence.
- **Log time** advances only with the leaders' monotonic clocks, and decides what is old enough to delete, so
  a wrong wall clock can't delete a backup. If a wall clock was set back, some times are ambiguous, and a
  restore asks which one you mean.
- Snapshots **share** unchanged chunks, but never with their immediate predecessor (`publishing.py`).
- Large snapshots are **rare**, because the log after the last one has the same changes and costs less.
- A snapshot is deleted only after its replacement has been read back completely.

`docs/backup-and-restore.md` describes the objects in a store and the commands.
"""
