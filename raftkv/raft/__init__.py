"""Consensus: the members agree on one log, and an acknowledged write is never lost.

PySyncObj's Raft elects the leader, replicates the log and decides what is committed. This package guards it
against its known bugs (`docs/internals/pysyncobj.md`) and adds what it lacks. To learn the protocol, read the
stories in `tests/stories/` first; each one shows the messages that this code sends.

**The problem.** Most consensus bugs need rare timing, such as a crash between two disk writes or a late
message from an old leader. Real threads, sockets and clocks cannot repeat that, so this package does no
I/O: a message, a tick and a finished disk write each arrive as a method call, and messages and disk jobs
leave through `Ports`. A running node and the simulation in `tests/sim` use the same engine, and the
simulation replays any failure from its seed.

**Threads.** Only the event loop calls this package, one input at a time, so nothing in it has a lock. A job
that is given to `Ports.run` runs on an executor thread, and its result returns to the loop as a callback.

**Where to start.** Read `core/core.py` for the algorithm, and then `engine.py` for a complete member.

    core/                   the Raft algorithm: elections, replication and commits
    requests/               clients' writes and reads, and the timers that expire leases
    snapshots/              keeps the log short, and brings a follower that is far behind up to date
    health/                 what each member can do, which should lead, and whether the cluster is healthy
    disk_space/             how much disk space is left, and what a member does when it runs short
    engine.py               passes each input to these parts, and then does what has become possible
    engine_setup.py         the engine's settings, and the state from which it starts
    ports.py                the engine's interface to the node that runs it
    journal_syncs.py        group commit; holds votes and acknowledgements back until they are on disk
    full_journal.py         repeats a write of the journal that found no space
    applier.py              applies committed entries to the state machine
    membership.py           the effect of each membership change, and whether it is safe
    membership_changes.py   when a leader may begin one, and how a removed member leaves
    messages.py             the messages between members, and the types of log entries
    protocol.py             the protocol levels that this release supports
    status.py               what a node reports about itself and its cluster

- An entry is **committed** once it is on the disks of a majority. Every later leader has it, and every member
  applies it. A leader commits entries of earlier terms only together with one of its own.
- The **gate** holds back a message that claims something durable until the disk has it. Other messages are
  sent immediately, so the leader's and the followers' disks write in parallel.
- A member is a name **and** a disk. An empty disk under a known name has no vote, because it has lost the
  votes and acknowledgements that the member gave.
"""
