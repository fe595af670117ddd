"""The Raft algorithm for one member: elections, replication and commits.

PySyncObj makes the decisions, and these modules add what it lacks. They know nothing of the state machine or
of clients: entries are bytes, and the log is an interface.

    core.py                 the member; passes each input to one of the next three
    election.py             pre-votes and votes, as a candidate and as a voter
    follower.py             the messages of a leader
    replication.py          the leader's side: sending, committing, and confirming that it leads
    state.py                what those three share: the role, the leader, and which peers are silent
    election_timer.py       when a member campaigns, and when it helps another one to
    flow_control.py         how much may be on its way to a peer
    quorum.py               the membership in effect, and what a majority of its voters is
    pysyncobj_adapter.py    PySyncObj behind a typed interface; the only module that knows its private names
    guards.py               a small function for each bug of PySyncObj that must not fire
"""
