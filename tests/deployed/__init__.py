"""The cluster that users run, with every feature turned on at once. A feature is finished when it works here.

cluster.py     its definition: the nodes' settings, and the teams with their tokens and quotas
neighbour.py   another team that is always at work
caller.py      an HTTP client that sends each request once
proxy.py       nginx in front of the nodes, which compresses
"""
