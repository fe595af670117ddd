"""The work behind `raftkv backup`. Stores are in `raftkv/backup/`, and restores in `raftkv/restore/`.

drill.py            restores into scratch nodes, and compares them with the backup
latest.py           verifies the latest state in a store, or turns it into a snapshot
verification.py     the result of a verification
comparison.py       the differences between two states, and the writes that revert them
node_snapshots.py   reads a snapshot through a node, instead of from a store
freshness.py        chooses that node, and says how old its data may be
"""
