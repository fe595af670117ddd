"""Which backups a store no longer has to keep, and their removal.

retention.py          decides which snapshots and log entries have expired
agreed_retention.py   the longest retention that any member was started with
pruning.py            removes what has expired, once its replacement was read back
restorable.py         decides which offloaded values the backups still need
"""
