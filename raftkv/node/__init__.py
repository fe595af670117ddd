"""One running member: the consensus engine with real time, threads and sockets.

**The problem.** The engine must never block or run concurrently with itself, so only the event loop runs it.
Blocking work, such as a disk write or the compression of a snapshot, runs on an executor thread and returns
its result to the loop as a callback. No code here needs a lock.

**Where to start.**

    raft_node.py           `RaftNode` starts and stops a member, and is the service layer's interface to it
    settings.py            its settings
    peers/                 the connections between members, and who may connect
    links.py               joins a cluster, admits peers and delivers their messages; stops a rejected node
    data_directory.py      opens its disk; `startup.py` reconciles the journal and the snapshot
    rollback_detection.py  notices that a member runs on an older copy of its disk
    history_comparison.py  notices that two members have different histories
    succession.py          stops a member whose cluster was replaced by a recovered or restored one
    copies.py              keeps a test copy of a cluster from using the original's addresses
    staleness.py           how old this member's data may be
    threads.py             executor threads for blocking work
    snapshots.py           the operations on snapshots that the API offers
    store_jobs.py          runs the backup and the other jobs for the backup store, and probes that store
    related_clusters.py    watches the other clusters in that store
    drill_schedule.py      schedules test restores of the backup, which `drill.py` runs
    status.py              the member's status; `measures.py` has its metrics
    restore.py             creates the data directories of a new cluster from a backup
    auto_restore.py        lets members that are all empty do that themselves
    empty_store.py         otherwise keeps them from starting an empty cluster beside a backup
    protections.py         stops a node whose settings omit the cluster's backups or encryption
    salvage.py             recovers the state from a surviving disk after a majority was lost
    in_place.py            sets the old data aside, so that a recovery can reuse its directory

**Concepts.**

- Each named **executor thread** runs its jobs in order. "journal" writes the log, and "snapshot" and
  "snapshot-read" keep slow work from delaying it.
- Until a node has **formed** (`peers/forming.py`), it rejects requests, and reports which members it is
  waiting for.
- A node that can't trust its disk stops. It never guesses.
"""
