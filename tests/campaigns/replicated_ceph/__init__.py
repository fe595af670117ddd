"""Three nodes with tiered storage and a mirror use a replicated Ceph, which suffers one fault after another.

ceph.py         the Ceph cluster
deployment.py   the nodes, their clients, and what must hold for them
faults.py       the faults
"""
