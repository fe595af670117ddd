"""The cluster that users run, with every feature turned on at once. A feature is finished when it works here.

cluster.py     its definition: the nodes' settings, and the teams with their tokens and quotas
neighbour.py   another team that is always at work
caller.py      an HTTP client that sends each request once
proxy.py       nginx in front of the nodes, which compresses
plugin.py      runs the tests that are marked `team` a second time, on this cluster
recovery.py    the oracle for recovery
bursts.py      loads to recover from
machines.py    a shortage of memory on one node's machine
"""
