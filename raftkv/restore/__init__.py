"""Creates a new cluster from a backup, for the command line and for a node with `--auto-restore`.

`backup/reading/` reads a state from a store, and `node/restore.py` writes it to data directories. This
package joins the two, and first checks that no write is discarded. Everything in it blocks, so a node runs it
in a separate process.

restore.py          the entry point
restore_plan.py     lets several machines restore the members of one cluster
automatic.py        decides whether members that are all empty restore, start empty or wait
auto_restore.py     the process that does this for a node
etcd_snapshot.py    a file of `etcdctl snapshot save` as the source of a restore
values.py           copies and fetches offloaded values
survivors.py        counts the keys and leases that a restored cluster will have
branches.py         describes another cluster whose writes a restore would discard
later_writes.py     finds the members and backups that are ahead of a surviving disk
source_check.py     uses both to stop a restore that would discard writes
inspection.py       reads what `--auto-restore` must know about a store
locations.py        tells a path from a URL
"""
