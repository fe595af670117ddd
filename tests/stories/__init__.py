"""Executable stories that explain Raft. `README.md` lists them, and this docstring explains how to write one.

A story is prose with blocks of commands. Each command starts with `>` and is followed by the events that it
caused: the time, the node, and its new role, message or applied entry. `replay.py` runs the commands on the
real engine, journal and state machine (`cluster.py`) in simulated time, and compares the output.

    > elect n1                   n1 becomes the leader; only the first story shows the details
    > put a 1 at n1              a client writes; `put n from 1 to 9 at n1` writes nine times, silently
    > read a at n2               a client reads
    > wait 600ms                 time passes; every other command lasts 50 ms
    > cut n1 | n2 n3             no message passes between the two sides, until `heal`
    > crash n1 · start n1        the power fails; the node starts again from its disk
    > wipe n1                    a node that is down gets an empty disk
    > slow n1 300ms              its disk takes this long for each write
    > timeout n2 500ms           sets its election timeout
    > campaign n2                it starts an election at once, without a pre-vote
    > transfer to n2             the leader transfers its leadership
    > add n4 · remove n3         the leader changes the membership
    > logs                       the role, the log and the applied entries of every node

Heartbeats and their responses are omitted unless they carry new information.

`.venv/bin/python -m tests.stories` reruns all stories and updates their output. Review the diff before you
commit it.
"""
