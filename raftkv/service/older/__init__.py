"""What the service does differently while the cluster has members of an earlier release.

None of this runs once every member is upgraded. `raftkv/levels.py` names the levels.

    leases.py        renewals in the leader's memory, below level 5
    lock_claims.py   claims that are built from earlier commands, below level 6
"""
