"""Publishes snapshots to Ceph until it is killed, and prints a line for each.

Usage: `python -m tests.fault.ceph_publisher URL LOCAL TERM`.
"""

from __future__ import annotations

import sys
from pathlib import Path

from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.expiry.pruning import prune
from raftkv.backup.expiry.retention import Newest
from raftkv.errors import StoreFenced
from raftkv.storage.snapshot.directory import DirectoryStore
from tests.unit.backup_samples import open_snapshots


def main(url: str, directory: str, term: int) -> None:
    local, store = DirectoryStore.open(Path(directory)), open_snapshots(open_bucket(url, {}))
    snapshots = [manifest.id for manifest in local.list()]
    print("ready", flush=True)
    for _ in range(1_000):  # more than the test waits for
        for snapshot in snapshots:
            try:
                store.publish(local, snapshot, term=term, publisher=f"p{term}")
                print(snapshot, flush=True)
                prune(store, Newest(2), term=term)
            except StoreFenced:
                return


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
