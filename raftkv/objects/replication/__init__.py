"""Moves calls through the log, and keeps this process's objects in sync with it.

    a call -> Outbox -> Replicator -> the log in the cluster -> a watch -> Player -> the objects

A call completes when it has come back from the log, and the player has applied it. At an entry that announces
a checkpoint, the player calls the `Checkpointer`, which also finds out whether processes have diverged.

    replicator.py      starts and stops the tasks that append to the log and watch it
    outbox.py          this process's calls, until they have their results
    player.py          applies the entries in order, and keeps the position that the objects have reached
    checkpointer.py    writes checkpoints, and reports those that differ from this process's state
    quota_guard.py     asks for a checkpoint while a quota still has space for it
    monitor.py         lets these tasks wait for each other
"""
