"""etcd's snapshot file. raftkv restores one that etcd has saved, and saves one that etcd can restore.

raftkv's own snapshots have another format, and are in `raftkv/storage/snapshot/`.

    file.py             what the file holds; loads a state machine from it, and streams one as a file
    bbolt.py            the database format of the file
    revision_order.py   sorts the items by revision, as the file stores them
    stored_auth.py      users and roles in the file
"""
