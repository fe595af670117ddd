"""The handlers with which operators inspect and manage a node and its cluster.

node.py        status, limits, the view of the cluster, metrics and the API's documentation
health.py      the probes `/livez`, `/startupz` and `/readyz`
members.py     membership changes and leadership transfers
access.py      tokens and roles
quotas.py      who uses what, and the quotas of prefixes and tokens
snapshots.py   snapshots, and the long-running operations that take and verify them
values.py      enables and disables tiered storage
"""
