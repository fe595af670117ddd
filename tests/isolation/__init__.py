"""Tests that one team can neither observe nor change another team's data.

Two clusters differ only in the data that a restricted token may not read. The token sends the same random
requests to both, and must not be able to tell them apart.

    teams.py       the grants, and the data of both clusters
    cluster.py     one cluster, and the protocols that reach it
    calls.py       a generator of requests for each route and RPC. A new route needs one
    oracle.py      what must hold after each request, and which values all teams share
"""
