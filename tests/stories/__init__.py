"""Consensus, told in stories that run as tests. `README.md` lists them; this page is for those who write one.

A story is prose with blocks of commands. Each command starts with `>`. Below it follows what it caused: the
time, the node, and its new role, its message or what it applied. `replay.py` runs the commands on the real
engine, journal and state machine (`cluster.py`) in simulated time, and compares.

    > elect n1                   n1 becomes the leader, which only the first story tells
    > put a 1 at n1              a client writes; `put n from 1 to 9 at n1` does so often, silently
    > read a at n2               a client reads
    > wait 600ms                 time passes; every other command lasts 50 ms
    > cut n1 | n2 n3             no message passes between the two sides, until `heal`
    > crash n1 · start n1        the power fails; the node starts again from its disk
    > wipe n1                    a node that is down gets an empty disk
    > slow n1 300ms              its disk takes this long for each write
    > patience n2 500ms          how long it waits for a leader before it asks for votes
    > campaign n2                it asks for votes at once, without asking for pre-votes
    > transfer to n2             the leader hands over
    > add n4 · remove n3         the leader changes the members
    > logs                       the role, the log and the applied entries of every node

Heartbeats and their responses are omitted unless they carry new information.

`.venv/bin/python -m tests.stories` runs all stories and writes down what happened. Read the difference before
you commit it.
"""
