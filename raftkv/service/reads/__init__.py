"""Serves reads from this node's own memory. A read passes the barrier first, and never enters the log.

barrier.py      waits until this node's data is fresh enough
queries.py      lookups and read-only transactions that wait for the backup store or for a thread
scans.py        a range of any size at one revision, read in steps
past.py         the data at an earlier revision, and the latest changes
watch_start.py  where a watch begins that names no revision
exports.py      point-in-time images, and the limit on their number
"""
