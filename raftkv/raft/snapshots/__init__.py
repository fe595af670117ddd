"""Keeps the log short, and brings a follower that needs its dropped entries up to date (Raft §7).

These modules decide when to write, send, install and delete a snapshot. Its files are the business of
`raftkv/storage/snapshot/`, which only executor threads call.

    compaction.py    when a snapshot is due, and how it is written without blocking the event loop
    retention.py     which entries and which older snapshots may then be dropped
    sending.py       the leader's side: entries from the journal, or else a snapshot
    receiving.py     the follower's side: fetches a snapshot, and installs it
    part_stream.py   requests the parts of a snapshot fast enough to fill the link
"""
