"""The commands that show how a cluster is doing. They print what `cluster/diagnosis/` finds out.

status.py    `raftkv status`
health.py    `raftkv cluster health`, and the summary that other commands print
top.py       `raftkv top`
usage.py     `raftkv usage`
doctor.py    `raftkv doctor`
debug.py     `raftkv debug bundle`
probe.py     `raftkv probe`, a container's health check
journal.py   `raftkv journal`, which reads a stopped node's log
"""
