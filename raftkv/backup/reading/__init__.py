"""Restores a past state from a store, or fails and names the nearest states that it can restore.

recovery.py       the entry point: from a target to a state machine
timeline.py       which restore points a store offers; `moments.py` finds the log entry of a time
histories.py      which of a cluster's backups precede which, and whether there is a latest one
replay.py         chooses a snapshot, and applies the log after it
tokens.py         finds the latest tokens, so that revoked ones stay revoked
changes.py        finds the revisions that changed given keys
survey.py         which of a store's clusters is current
"""
