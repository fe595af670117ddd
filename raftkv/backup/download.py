"""The register `<cluster>.download`: what was known about the tokens when a snapshot was downloaded.

A restore takes the newest tokens from the log, so that revoked ones stay revoked. A download has no log, and
its snapshot may be older than a revocation.
"""

from __future__ import annotations

import msgspec

from raftkv.backup.store import BackupStore
from raftkv.kv.tokens import TokenTable, User


class Download(msgspec.Struct, frozen=True, kw_only=True):
    """It has either all `records` of the newest table of tokens, or only the `valid_ids`, since a node never
    hands out the others' hashes. It is outdated once the store has a log entry after `index`."""

    time_ms: int
    index: int = 0
    records: tuple[tuple[bytes, bytes], ...] | None = None
    valid_ids: tuple[str, ...] | None = None

    def update(self, tokens: TokenTable) -> None:
        """Brings a snapshot's tokens up to the time of the download."""
        if self.records is not None:
            newest = TokenTable()
            for key, record in self.records:
                newest.table.set(key, record)
            tokens.replace(newest)
        elif self.valid_ids is not None:
            for token in list(tokens):
                # Nodes list users elsewhere, so `valid_ids` says nothing about them.
                if token.id not in self.valid_ids and not isinstance(token, User):
                    tokens.delete(token.id)


def records_of(tokens: TokenTable) -> tuple[tuple[bytes, bytes], ...]:
    keys, records, _ = tokens.table.read(b"", None, tokens.table.count + 1)
    return tuple(zip(keys, records, strict=True))


def load_download(store: BackupStore, cluster: str, last_index: int) -> Download | None:
    download, _ = store.load(f"{cluster}.download", Download)
    return download if download is not None and download.index >= last_index else None


def save_download(store: BackupStore, cluster: str, download: Download) -> None:
    """Call this after the snapshot is in `store`."""
    name = f"{cluster}.download"
    index = max(upload.index for upload in store.catalogue(cluster).snapshots)
    store.save(name, msgspec.structs.replace(download, index=index), store.load(name, Download).version)
