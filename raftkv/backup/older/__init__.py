"""What a store and the log hold for the sake of older releases.

format_1.py       the first release's index, which takes the place of the catalogues at protocol level 1
format_1_log.py   its log, which has no register for the newest range
markers.py        the registers that describe mirrors and moves
votes.py          the votes for a move, which name stores by URL instead of by id

A cluster is at *protocol level 1* while a member may still run the first release. The *catalogue* is a backup
store's index of a cluster's snapshots and log. A *register* is a stored object that changes only by
compare-and-swap. A *range* is a segment of the log, and a *move* is a migration to another store.
"""
