"""What is asked of the log: clients' writes and reads, and the commands that a leader adds automatically.

Each request of a client gets exactly one outcome by its deadline, even if the leader changes meanwhile.

    proposals.py         a leader's writes, from the queue through a batch to their results
    commit_delay.py      how long a batch waits for more writers
    forwarding.py        a follower's writes, on their way to the leader
    read_index.py        linearizable reads without a log entry, and read leases
    lease_deadlines.py   the timers that expire clients' leases
    first_commands.py    what a new leader logs ahead of every client's write
"""
