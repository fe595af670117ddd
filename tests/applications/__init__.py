"""Runs every long-running example of the manual, verbatim and in its real host process, through faults.

catalog.py      the examples, and the evidence that each one works
deployment.py   runs them all against one deployed cluster
faults.py       the faults, and the time allowed for recovery
routes.py       the proxies and names behind which the nodes can be
network.py      runs the examples behind one of those, and pauses or partitions a node
__main__.py     applies the faults in random orders, for `scripts/soak`
"""
