"""Reads a value like a file. A large value is streamed, and continues on another node after a failure.

A small value arrives whole. Of a large one, only the current block is in memory. After a seek or a broken
connection, the reader requests the rest with a Range header. That request names the revision, so the bytes of
two writes are never mixed.
"""

from __future__ import annotations

import asyncio
import base64
import errno
import hashlib
import re
from http import HTTPStatus
from typing import Final

import aiohttp
from msgspec.structs import replace

from raftkv.client.durations import Duration, seconds
from raftkv.client.responses import (
    NotFound,
    PreconditionFailed,
    Response,
    StreamCut,
    not_a_raftkv,
    revision_of,
    transient,
)
from raftkv.client.transport.connections import TRANSPORT_ERRORS
from raftkv.client.transport.requests import Request, Requests
from raftkv.system.threads import in_thread

BLOCK_BYTES: Final = 1 << 20
RESUMES_MAX: Final = 3  # Consecutive connections that may end without delivering a byte.
# A proxy that compresses a value drops Content-Length and the support for Range, and may rewrite the ETag.
UNCOMPRESSED: Final = {"Accept-Encoding": "identity"}

_DIGEST: Final = re.compile(r"sha-256=:([A-Za-z0-9+/]{43}=):")


class ValueReader:
    """A reader for one revision of a value, returned by `Client.open`.

    `size`, `content_type` and `revision` describe the value. `sha256` is the hexadecimal checksum of a large
    value, or None for other values. The checksum is verified when the value is read from start to end.
    """

    def __init__(
        self, requests: Requests, request: Request, response: Response, timeout_s: Duration | None
    ) -> None:
        self._requests = requests
        self._request = request
        self.timeout_s = seconds(timeout_s)  # The inactivity timeout. None selects the client's timeout.
        # Where the next `read` begins. After a `seek` it may lie outside the block, or beyond the value.
        self._position = 0
        # The part of the value that is in memory, and its offset. A small value is one block.
        self._block = response.body
        self._block_at = 0
        # Between reads, an open stream continues exactly at the end of the block.
        self._stream: aiohttp.ClientResponse | None = response.stream
        # The digest covers the first `_hashed` bytes. Only a block that begins there extends it.
        self._digest = hashlib.sha256()
        self._hashed = 0
        revision = revision_of(response.headers)
        digest = _DIGEST.search(response.headers.get("repr-digest", ""))
        size = len(response.body) if self._stream is None else self._stream.content_length
        if revision is None or size is None or response.status != HTTPStatus.OK:
            self.close()
            raise not_a_raftkv(
                f"a value was requested, but status {response.status} has no ETag or no length"
            )
        self.size: int = size
        self.revision: int = revision
        self.content_type = response.headers.get("content-type", "")
        self.sha256 = None if digest is None else base64.b64decode(digest[1]).hex()

    async def read(self, size: int = -1) -> bytes:
        """Reads `size` bytes, or all remaining bytes by default. Returns fewer bytes only at the end of the
        value.

        Raises StreamCut if the checksum does not match or no node can serve the remaining data. Raises
        Compacted if the key was overwritten and the revision being read has been compacted.
        """
        start = at = self._position
        end = self.size if size < 0 else min(self.size, start + size)
        pieces = []
        while at < end:
            if not self._block_at <= at < self._block_at + len(self._block):
                await self._load(at)
            pieces.append(self._block[at - self._block_at : end - self._block_at])
            at += len(pieces[-1])
        self._position = at
        return b"".join(pieces)

    def seek(self, position: int) -> None:
        """Sets the read position to the given offset from the start of the value."""
        if position < 0:
            # A real file raises this too.
            raise OSError(errno.EINVAL, f"the position {position} is negative")
        self._position = position

    def tell(self) -> int:
        return self._position

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    async def _load(self, at: int) -> None:
        """Makes the block at this offset the current one."""
        if at != self._block_at + len(self._block):
            self.close()
        try:
            block = await self._receive(at)
            if self.sha256 is not None and at == self._hashed:
                await self._verify(block)
        except BaseException:  # After a cancellation the stream is ahead of the current block.
            self.close()
            raise
        self._block, self._block_at = block, at

    async def _receive(self, at: int) -> bytes:
        """Returns the block at this offset. If a connection ends or stalls, another node sends the rest."""
        pieces: list[bytes] = []
        end = min(self.size, at + BLOCK_BYTES)
        failures = 0
        while at < end:
            stream = self._stream or await self._resume(at)
            try:
                async with asyncio.timeout_at(self._requests.deadline(self.timeout_s)):
                    piece = await stream.content.read(end - at)
            except TRANSPORT_ERRORS:
                piece = b""
            if piece:
                pieces.append(piece)
                at += len(piece)
                failures = 0
                continue
            failures += 1
            if failures > RESUMES_MAX:
                raise _cut("stream_cut", f"the download stopped after {at} of {self.size} bytes")
            self.close()
            self._requests.nodes.skip_node(str(stream.url.origin()))
        return b"".join(pieces)

    async def _resume(self, at: int) -> aiohttp.ClientResponse:
        """Opens `_stream` at this offset of the same revision, from the history if the key has changed."""
        headers = {**UNCOMPRESSED, "Range": f"bytes={at}-", "If-Match": f'"{self.revision}"'}
        request = self._request
        query = {**request.query, "min_revision": self.revision}  # A stale read may reach a lagging node.
        try:
            response = await self._requests.read(
                request.path, query, headers=headers, timeout_s=self.timeout_s
            )
        except (NotFound, PreconditionFailed):
            if request.query.get("revision") == self.revision:
                raise
            self._request = replace(request, query={**request.query, "revision": self.revision})
            return await self._resume(at)
        self._stream = stream = response.stream
        if stream is None or not response.headers.get("content-range", "").startswith(f"bytes {at}-"):
            raise _cut("stream_cut", f"the download cannot continue at byte {at}: a proxy ignores Range")
        digest = _DIGEST.search(response.headers.get("repr-digest", ""))
        if digest is not None and base64.b64decode(digest[1]).hex() != self.sha256:
            raise _cut(
                "stream_cut", f"revision {self.revision} now has another cluster's value; open it again"
            )
        return stream

    async def _verify(self, block: bytes) -> None:
        """Withholds the last block of a damaged value, so that it never looks complete."""
        digest = self._digest.copy()  # The thread continues even if this read is cancelled.
        await in_thread(lambda: digest.update(block))
        if self._hashed + len(block) == self.size and digest.hexdigest() != self.sha256:
            detail = (
                f"the value was altered in transit: its SHA-256 is {digest.hexdigest()}, not {self.sha256}; "
                "read it again"
            )
            raise _cut("digest_mismatch", detail)
        self._digest, self._hashed = digest, self._hashed + len(block)


def _cut(code: str, detail: str) -> StreamCut:
    return StreamCut(transient(code, detail))
