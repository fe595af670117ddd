"""Keeps the cluster's stores complete: the scrub, the mirror, and moves to another store.

maintenance.py   runs the three on the leader, as the jobs of `jobs.py`
replica.py       gives a store what it lacks, from any other; `mirroring.py` does that for the mirror
scrub.py         finds and repairs damage in values, and `repair.py` in backups; `schedule.py` says when
migration.py     moves the cluster to another store
"""
