"""Reads snapshots through a node's HTTP API, with the same interface (`Reader`) as a backup store.

Any node serves the snapshots in a backup store. One on a node's disk is read from the node that sent its
manifest. Failures are raised as the errors of a backup store, because callers already clean up after those.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from raftkv.client import ClientError, NotFound, SyncClient
from raftkv.errors import SnapshotDamaged, SnapshotMissing, StoreUnavailable, without_credentials
from raftkv.storage.snapshot.codec import Manifest, decode_manifest


class _Chunk(NamedTuple):
    snapshot: str
    number: int
    data: bytes


class NodeReader:
    """See `snapshot.store.Reader`. A node's responses are not trusted: the manifest must match its checksum,
    and the caller checks each chunk against the manifest."""

    advice = "Try again; if that doesn't help, `raftkv backup verify` checks the node's own copy."

    def __init__(self, client: SyncClient, *, local: bool = False) -> None:
        self._local = local  # whether to read a node's own disk. The client finds it behind a load balancer.
        self._client = client
        self._manifest: Manifest | None = None  # The most recently fetched manifest.
        self.node: str | None = None  # the URL of the node whose disk has it
        # The latest chunk is cached, because it is sent whole but read in parts.
        self._chunk: _Chunk | None = None

    def location(self, name: str) -> str:
        return f"{name} of {without_credentials(self.node or self._client.node)}"

    def manifest(self, snapshot: str) -> Manifest:
        if self._manifest is not None and self._manifest.id == snapshot:  # Another node might answer now.
            return self._manifest
        data = self._call_node(partial(self._client.snapshot_manifest, snapshot))
        self.node = self._client.node if self._local else None
        manifest = decode_manifest(data)
        if manifest.id != snapshot:
            raise SnapshotDamaged(
                f"{self._client.node} returned the manifest of {manifest.id} instead of that of {snapshot}"
            )
        self._manifest = manifest
        return manifest

    def read_chunk(self, snapshot: str, number: int, offset: int = 0, size: int | None = None) -> bytes:
        """A read from the start always fetches the chunk, so that a retry doesn't get the same bad copy."""
        chunk = self._chunk
        if offset == 0 or chunk is None or (chunk.snapshot, chunk.number) != (snapshot, number):
            data = self._call_node(partial(self._client.snapshot_chunk, snapshot, number, self.node))
            chunk = self._chunk = _Chunk(snapshot, number, data)
        end = None if size is None else offset + size
        return chunk.data[offset:end]

    def _call_node(self, call: Callable[..., bytes]) -> bytes:
        try:
            return call(local=self._local)
        except NotFound as error:
            raise SnapshotMissing(error.problem.detail) from error
        except ClientError as error:
            if error.problem.code == "snapshot_damaged":
                raise SnapshotDamaged(error.problem.detail) from error
            raise StoreUnavailable(str(error), reason=error.problem.code) from error
