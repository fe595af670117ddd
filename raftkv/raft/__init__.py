"""Consensus: the members agree on one log, and an acknowledged write is never lost.

PySyncObj's Raft elects the leader, replicates the log and decides what is committed. This package guards it
against its known bugs (`docs/pysyncobj.md`) and adds what it lacks. To learn the protocol, read the stories
in `tests/stories/` first; each one shows the messages that this code sends.

**The problem.** Most consensus bugs need rare timing, such as a crash between two disk writes or a late
message from an old leader. Real threads, sockets and clocks cannot repeat that, so this package does no
I/O: a message, a tick and a finished disk write each arrive as a method call, and messages and disk jobs
leave through `Ports`. A running node and the simulation in `tests/sim` use the same engine, and the
simulation replays any failure from its seed.

**Where to start.**

    core.py               one member: passes each input to `election.py`, `follower.py` or `replication.py`
    election_timer.py     when a member campaigns, and when it helps another one to
    guards.py             a small function for each bug of PySyncObj that must not fire
    pysyncobj_adapter.py  PySyncObj behind a typed interface; the only module that knows its private names
    engine.py             the core with its journal, state machine and snapshots; also `tenure.py`
    messages.py           the messages between members
    durability_gate.py    holds votes and acknowledgements back until they are on disk
    membership.py         who is a member, and the effect of each change
    read_index.py         linearizable reads without a log entry; `read_lease.py` without any message
    fitness.py            whether a node that is alive is fit to lead; `fitness_monitor.py` acts on it
    lease_deadlines.py    the timers that end leases
    applier.py            applies committed entries; `long_entries.py` those with very many keys
    compaction.py         takes snapshots, and drops the entries before them; `snapshot_schedule.py` says when
    log_catch_up.py       entries from the journal, for a follower that is behind the log in memory
    catch_up.py           a snapshot for one that is further behind; see also `snapshot_sender.py`

**Concepts.**

- A **term** has at most one leader. A higher term always wins.
- An entry is **committed** once it is on the disks of a majority. Every later leader has it, and every member
  applies it. A leader commits entries of earlier terms only together with one of its own.
- The **gate** holds back a message that claims something durable until the disk has it. Other messages leave
  at once, so the leader's and the followers' disks write in parallel.
- A **learner** receives the log but has no vote.
- A member is a name **and** a disk. An empty disk under a known name has no vote, because it has forgotten
  its promises.
"""
