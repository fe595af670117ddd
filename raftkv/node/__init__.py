"""One running member: the consensus engine with real time, threads and sockets.

**The problem.** The engine must never block or run concurrently with itself, so only the event loop runs it.
Blocking work, such as a disk write or the compression of a snapshot, runs on an executor thread and returns
its result to the loop as a callback. No code here needs a lock.

**Where to start.**

    raft_node.py       `RaftNode` starts and stops a member, and is the service layer's interface to it
    forming_member.py  the member until its cluster has formed
    running_member.py  the member from then on; `ports.py` and `ticker.py` give its engine I/O and time
    data_directory.py  opens its disk; `startup.py` reconciles the journal and the snapshot
    checkpoint.py      turns the start of a long journal into a snapshot, so that it need not fit in memory
    disk/space.py      keeps enough room on the disk for the next snapshot, by `disk/stages.py`
    settings.py        its settings
    links.py           joins a cluster, admits peers, and delivers their messages
    refusals.py        stops a node that the other members reject
    witness.py         notices that a member runs on an older copy of its disk
    commit_delay.py    lets the next append carry the commit index while writes follow each other closely
    threads.py         executor threads for blocking work
    snapshots.py       the operations on snapshots that the API offers
    store_duties.py    runs the backup, and the other jobs for the cluster's store
    drill_schedule.py  schedules test restores of the backup, which `drill.py` runs
    store_probe.py     checks that the backup store can be reached from here
    status.py          the member's status; `measures.py` has its metrics
    restore.py         creates the data directories of a new cluster from a backup
    older_data.py      finds the protocol level of data that an earlier release wrote
    salvage.py         recovers the state from a surviving disk after a majority was lost

**Concepts.**

- Each named **executor thread** runs its jobs in order. "journal" writes the log, and "snapshot" and
  "snapshot-read" keep slow work from delaying it.
- A node is **formed** once its disk belongs to a cluster. Until then it rejects requests, and reports which
  members it is waiting for.
- A node that can't trust its disk stops. It never guesses.
"""
