"""Streams a large value into and out of its object, with bounded memory.

The value bypasses the log, and has an object of its own in the backup store, which is written in parts of
`PART_BYTES`.

The event loop only copies bytes. Threads hash, checksum, encrypt and transfer them, while the loop receives
or sends the next piece. A slow store or a slow client stops the other side through backpressure.

An upload is written to the mirror too, so that an acknowledged value survives the loss of either store. If
the mirror fails or falls behind, the upload continues without it, and the leader copies the value later.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterable
from contextlib import aclosing
from itertools import pairwise
from operator import methodcaller
from typing import Any, Final

from raftkv.backup.tiered.fallback import FallbackReader
from raftkv.backup.tiered.objects import PART_BYTES
from raftkv.backup.tiered.pool import Pool
from raftkv.backup.tiered.store import ValueStore
from raftkv.model import Reference
from raftkv.system.futures import wait_for_any

WRITES_IN_FLIGHT: Final = 2
READ_BYTES: Final = 1 << 20  # Less than a part, because a slow client keeps its reads in memory.
READS_IN_FLIGHT: Final = 3

# The most that one transfer buffers. The copies that threads make are bounded by the size of the pool.
UPLOAD_BYTES: Final = (WRITES_IN_FLIGHT + 1) * PART_BYTES
DOWNLOAD_BYTES: Final = (READS_IN_FLIGHT + 1) * READ_BYTES

log = logging.getLogger("raftkv.values")

WAIT_S_MAX: Final = 2.0
WAIT_SHARE: Final = 1 / 3  # An upload waits for the mirror for at most this share of its remaining time.
# Each part adds this much to the time that an upload may wait for the mirror, so a mirror that takes 40 MiB/s
# always keeps up.
WAIT_S_PER_PART: Final = 0.1


class Parts:
    """Regroups a stream into the parts of an object, and computes its SHA-256 in a thread. `length` and
    `digest` are final once the iteration has ended."""

    def __init__(self, pieces: AsyncIterator[bytes]) -> None:
        self.length = 0
        self._pieces = pieces
        self._hash = hashlib.sha256()

    @property
    def digest(self) -> bytes:
        return self._hash.digest()

    async def __aiter__(self) -> AsyncIterator[bytearray]:
        loop = asyncio.get_running_loop()
        hashing: asyncio.Future[None] | None = None
        async for part in self._regrouped():
            if hashing is not None:
                await hashing
            hashing = loop.run_in_executor(None, self._hash.update, part)
            self.length += len(part)
            yield part
        if hashing is not None:
            await hashing

    async def _regrouped(self) -> AsyncIterator[bytearray]:
        part = bytearray()
        async for piece in self._pieces:
            rest = memoryview(piece)
            while len(part) + len(rest) >= PART_BYTES:
                free_bytes = PART_BYTES - len(part)
                part += rest[:free_bytes]
                yield part
                part, rest = bytearray(), rest[free_bytes:]
            part += rest
        if part:
            yield part


async def write_object(pool: Pool, number: int, parts: AsyncIterable[bytearray], copy: SecondCopy) -> None:
    """Returns once all parts are durable. Raises StoreUnavailable, or the error of `parts`. It removes
    nothing after a failure: the garbage collector does that once the object's number is no longer reserved
    for this upload."""
    writes: deque[asyncio.Future[None]] = deque()
    try:
        index = 0
        async for part in parts:
            if len(writes) == WRITES_IN_FLIGHT:
                await writes.popleft()
                await copy.wait()
            writes.append(
                pool.submit(
                    methodcaller("write_part", number, index, part), size=WRITES_IN_FLIGHT * len(part)
                )
            )
            copy.write(index, part)
            index += 1
        while writes:
            await writes.popleft()
            await copy.wait()
    finally:
        _discard(writes)
        copy.close()


async def read_range(
    reader: FallbackReader, reference: Reference, offsets: range
) -> AsyncGenerator[bytes, None]:
    """Yields a range of a value, verified against its checksums and bypassing the cache. Raises
    StoreUnavailable or ValueLost.

    A whole value is also verified against its digest. That is known only at the end, so the last piece is
    held back: a client that gets all the bytes has got the right ones."""
    loop = asyncio.get_running_loop()
    digest = hashlib.sha256()
    left = reference.length
    async with aclosing(_read_pieces(reader, reference, offsets)) as pieces:
        async for piece in pieces:
            if len(offsets) >= reference.length:
                await loop.run_in_executor(None, digest.update, piece)
                left -= len(piece)
                if not left and digest.digest() != reference.digest:
                    # This reports the object for repair, and raises ValueLost.
                    await reader.submit(lambda objects: objects.reject(reference.object))
            yield piece


async def _read_pieces(
    reader: FallbackReader, reference: Reference, offsets: range
) -> AsyncGenerator[bytes, None]:
    start, end = reference.offset + offsets.start, reference.offset + offsets.stop
    # Reads meet at multiples of READ_BYTES, so that none spans two parts, and no block is fetched twice.
    first_border = (start // READ_BYTES + 1) * READ_BYTES
    borders = (start, *range(first_border, end, READ_BYTES), end)
    reads: deque[asyncio.Future[bytes]] = deque()
    try:
        for low, high in pairwise(borders):
            job = methodcaller("read", reference.object, low, high - low)
            part = reference.object, low // PART_BYTES
            reads.append(reader.submit(job, part, size=READS_IN_FLIGHT * (high - low)))
            if len(reads) == READS_IN_FLIGHT:
                yield await reads.popleft()
        while reads:
            yield await reads.popleft()
    finally:
        _discard(reads)


def _discard(jobs: Iterable[asyncio.Future[Any]]) -> None:
    for job in jobs:
        if not job.cancel() and not job.cancelled():
            job.exception()  # Otherwise asyncio logs it as never retrieved.


class SecondCopy:
    """The mirror's side of one upload, whose request has `left_s` until its deadline. Nothing here raises."""

    def __init__(self, values: ValueStore, number: int, left_s: float) -> None:
        self._mirror = values.mirror
        self._number = number
        # How much longer the upload may wait for the mirror. Waiting uses it up, and each part renews a
        # little.
        self._wait_s = self._wait_s_max = min(WAIT_S_MAX, left_s * WAIT_SHARE)
        self._writes: deque[asyncio.Future[None]] = deque()  # in the order of the parts; empty once closed
        self._is_open = self._mirror.takes_uploads

    def write(self, part: int, data: bytearray) -> None:
        if self._is_open:
            self._writes.append(self._mirror.write_part(self._number, part, data))

    async def wait(self) -> None:
        """Waits for the oldest write. Call this once the store has the same part."""
        if not self._is_open:
            return
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._wait_s
        await wait_for_any([self._writes[0]], self._wait_s)
        self._wait_s = min(max(deadline - clock(), 0) + WAIT_S_PER_PART, self._wait_s_max)
        write = self._writes.popleft()
        problem: BaseException | str | None
        if write.done():
            problem = write.exception()
        else:
            problem = "the mirror is too slow"
            self._mirror.on_overdue(write)
        if problem is not None:
            log.warning("upload_not_mirrored object=%016x error=%s", self._number, problem)
            self.close()

    def close(self) -> None:
        self._is_open = False
        while self._writes:
            self._writes.pop().cancel()
