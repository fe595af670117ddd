"""The work behind `raftkv backup`. The store's format, and reading a state from it, are in `raftkv/backup/`.

locations.py        tells a path from a URL
restore.py          writes the data directories of a new cluster
etcd_snapshot.py    a file of `etcdctl snapshot save` as the source of a restore
values.py           copies and fetches offloaded values
survivors.py        counts the keys and leases that a restored cluster will have
branches.py         finds the other clusters whose writes a restore would discard
later_writes.py     finds the members and backups that are ahead of a surviving disk
source_check.py     uses both to stop a restore that would discard writes
store_survey.py     reads what `--auto-restore` must know about a store
auto_restore.py     the process that does this for a node, and restores
drill.py            restores into scratch nodes, and compares them with the backup
latest.py           verifies the latest state in a store, or turns it into a snapshot
verification.py     the result of a verification
comparison.py       the differences between two states, and the writes that revert them
node_snapshots.py   reads a snapshot through a node, instead of from a store
freshness.py        chooses that node, and says how old its data may be
progress.py         a progress bar
"""
