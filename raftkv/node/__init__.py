"""One running member: the consensus engine with real time, threads and sockets.

**The problem.** The engine must never wait, and must never run twice at the same time. So a single thread,
the event loop, runs it. Everything that blocks, such as a disk write or the compression of a snapshot, runs
on a worker thread and returns its result to the loop as a callback. No code here needs a lock.

**Where to start.**

    raft_node.py       `RaftNode`: starts and stops a member, and is what the service layer talks to
    startup.py         what a start reads from the disk, and how it brings journal and snapshot in line
    checkpoint.py      turns the start of a long journal into a snapshot, so that it need not fit in memory
    links.py           joins a cluster, lets other members in, and passes their messages on
    commit_delay.py    lets the next append carry the commit index while writes follow each other closely
    client_urls.py     checks that requests can be forwarded to the other members
    threads.py         threads for work that blocks
    snapshots.py       local snapshots, and the cluster's backup
    drill_schedule.py  restores the backup for practice; `drill.py` is the process that does it
    status.py          what the member says of itself; `measures.py`: its metrics
    restore.py         data directories for a new cluster, from a backup
    salvage.py         the same from the newest disk that is left, after a majority was lost

**Concepts.**

- A **worker** is one thread, which does its jobs in order: "journal" writes the log, "snapshot" and
  "snapshot-read" keep slow work away from it.
- A node is **formed** once its disk belongs to a cluster. Until then it refuses requests and says whom it
  waits for.
- A node that can't trust its disk stops. It never guesses.
"""
