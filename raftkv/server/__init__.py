"""The composition root: the only package that may import all others.

**The problem.** A node's parts depend on each other, so they must start in one order and stop in the reverse,
also when the start fails halfway.

`main.py` starts a node and stops it in order, `wiring.py` builds its objects from a `Config`,
`worker_main.py` runs a worker process, and `log_setup.py` configures logging.
"""
