"""Finds the members that are alive but can't do their job, and moves leadership away from them.

Raft itself replaces only a leader that is dead. Nothing here affects which entries are committed.

    assessment.py        the rule that says whether a node is healthy enough to lead
    monitor.py           members exchange reports, keep a record of each other, and compare their health
    records.py           that record, and how many failures the cluster tolerates
    verdict.py           the cluster's health, from the records
    grouping.py          its problems, grouped by cause
    preference.py        which of the healthy voters should lead: priorities, distance, and when to step down
    transfer.py          hands leadership over, on request or to a healthier or preferred voter
    agreement.py         checks that all members have the same state
"""
