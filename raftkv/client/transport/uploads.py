"""Streams a file to a node as the body of a PUT.

An upload has no total timeout. It fails once it has made no progress for the call's `timeout_s`. After a
failure it starts again from the beginning on another node, unless the file cannot be read twice.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import math
import os
import secrets
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import IO, Final
from uuid import UUID
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from raftkv.client.durations import Duration
from raftkv.client.encoding import idempotency_text
from raftkv.client.responses import NO_STATUS, OutcomeUnknown, Problem, Response
from raftkv.client.retry import ATTEMPT_TIMED_OUT, Accept, Attempts, Fail
from raftkv.client.transport.connections import Connections, NoResponse
from raftkv.client.transport.requests import ATTEMPT_SECONDS_FIRST, Request, Requests
from raftkv.client.transport.sessions import Link
from raftkv.system.threads import in_thread

STREAMED_BYTES_MIN: Final = (1 << 20) + 1  # A shorter value is sent as an ordinary request.
READ_BYTES: Final = 1 << 20
PIPE_HELD_S: Final = 1.0  # A slow pipe is sent this often, or the node would consider it stalled.
SEND_BYTES: Final = 256 << 10  # Progress is measured in these steps.
# The files that a call has read. A cancelled call's read may still hold the lock.
_LOCKS: Final[WeakKeyDictionary[IO[bytes], threading.Lock]] = WeakKeyDictionary()


class Source:
    """A whole binary file. After an earlier read or write, its rest would pass for the value.

    The constructor blocks while it reads `head`, the first STREAMED_BYTES_MIN bytes, which show whether the
    value needs streaming at all. `size` is None if the file can't seek (a *pipe*) and fills `head`.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._lock = first = threading.Lock()
        with suppress(TypeError):  # Not every object can be a weak key.
            self._lock = _LOCKS.setdefault(file, first)
        self.is_repeatable = True  # This becomes False once a pipe is read beyond `head`.
        can_seek = hasattr(file, "seekable") and file.seekable()
        if not can_seek and self._lock is not first:
            raise ValueError("an earlier call has read from this pipe. Open it again")
        with self._lock:
            with suppress(AttributeError, NotImplementedError, OSError):  # Not every stream can tell.
                if file.tell():
                    raise ValueError("the file is not at its start. Call seek(0), or pass its bytes instead")
            self.head = self._read(STREAMED_BYTES_MIN)
            self.size: int | None = len(self.head)
            if len(self.head) == STREAMED_BYTES_MIN:
                self.size = file.seek(0, os.SEEK_END) if can_seek else None

    async def blocks(self, digest: hashlib._Hash) -> AsyncIterator[bytes]:
        """Yields the content and adds it to `digest`. Raises OSError if the file has shrunk."""
        offset = 0
        while block := await in_thread(partial(self._read_at, offset, digest)):
            yield block
            offset += len(block)
            self.is_repeatable = self.size is not None

    def _read_at(self, offset: int, digest: hashlib._Hash) -> bytes:
        with self._lock:
            if offset == 0:
                block = self.head
            elif self.size is None:  # a pipe
                block = self._read(READ_BYTES, until=monotonic() + PIPE_HELD_S)
            else:
                self._file.seek(offset)
                block = self._read(min(READ_BYTES, self.size - offset))
        if not block and self.size is not None and offset < self.size:
            raise OSError(f"the file shrank from {self.size} to {offset} bytes during the upload")
        digest.update(block)
        return block

    def _read(self, size: int, until: float = math.inf) -> bytes:
        """Reads until `size`, the end or the time `until`, because a raw file may return less."""
        pieces = []
        # A wrapper's `read1` may bypass its own `read`.
        read = self._file.read1 if type(self._file) is io.BufferedReader else self._file.read
        while size > 0 and (piece := read(size)) != b"":
            if not isinstance(piece, bytes | bytearray):
                raise TypeError("a file must be blocking, and opened in binary mode")
            pieces.append(piece)
            size -= len(piece)
            if monotonic() > until:
                break
        return b"".join(pieces)


async def upload(
    requests: Requests,
    request: Request,
    source: Source,
    idempotency_key: str | UUID | None,
    timeout_s: Duration | None,
) -> Response:
    """Returns the successful response. Raises ClientError, or the error of the file."""
    loop = asyncio.get_running_loop()
    deadline = requests.deadline(timeout_s)
    progress = _Progress(stall_s=deadline - loop.time(), deadline=deadline)
    if idempotency_key is None and requests.idempotent:
        # The client's usual idempotency keys are numbered, and the cluster remembers only a window of recent
        # numbers. A long upload with such a key would keep that window from advancing.
        idempotency_key = f"upload-{secrets.token_hex(16)}"
    request = _with_upload_headers(request, source.size, idempotency_key)
    attempts = Attempts(write=True, keyed=idempotency_key is not None, random=requests.random)
    origin = requests.nodes.choose(to_leader=True)
    attempt_timeout_s = ATTEMPT_SECONDS_FIRST
    link = Link()
    while source.is_repeatable and (remaining_s := progress.deadline - loop.time()) > 0:
        attempt = _Attempt(source, progress, accept_s=min(attempt_timeout_s, remaining_s))
        link = Link(link.credentials if attempts.has_unknown_outcome else None)
        result = await attempt.run(requests.connections, request, origin, link)
        if isinstance(result, Response):
            step = attempts.responded(result)
            if isinstance(step, Accept):
                attempt.check_digest(result)
                return result
        else:
            record = attempts.lost if result.has_unknown_outcome else attempts.not_sent
            step = record(result.detail, timed_out=result.timed_out)
            attempt_timeout_s *= 2
        if isinstance(step, Fail):
            raise step.error
        progress = attempt.progress()
        link.avoid()
        requests.nodes.skip_node(origin)
        origin = requests.nodes.current
        await asyncio.sleep(min(step.delay_s, progress.deadline - loop.time()))
    raise attempts.out_of_time()


def _with_upload_headers(request: Request, size: int | None, idempotency_key: str | UUID | None) -> Request:
    # With `Expect`, a node can reject the request before a pipe has been consumed.
    headers = {**request.headers, "Expect": "100-continue"}
    if size is not None:
        headers["Content-Length"] = str(size)
    if idempotency_key is not None:
        headers["Idempotency-Key"] = idempotency_text(idempotency_key)
    return replace(request, headers=headers)


class _Progress(msgspec.Struct, frozen=True):
    """How far an upload has come. Only bytes that no earlier attempt has sent extend its deadline. Otherwise
    an upload that never gets a response would be retried indefinitely."""

    stall_s: float  # how long the upload may go without progress
    deadline: float  # This is event loop time.
    sent: int = 0  # the most bytes that one attempt has sent


class _FailedAttempt(msgspec.Struct, frozen=True):
    """An attempt that ended without a response."""

    detail: str
    has_unknown_outcome: bool  # whether the node may have applied the write
    timed_out: bool


class _Attempt:
    """Sends the file to one node, under a timeout that moves with the progress.

    The node has `accept_s` to request the body, and then `stall_s` for each further step. Time spent waiting
    for the file does not count.

    If an earlier attempt has sent the whole file already, sending it again is no progress. The response must
    then arrive by the upload's existing deadline, plus the time that this transfer has taken.
    """

    def __init__(self, source: Source, before: _Progress, *, accept_s: float) -> None:
        self._source = source
        self._before = before  # what the earlier attempts have achieved
        self._sent = 0  # the bytes handed to aiohttp; the node may have received fewer
        self._progressed_at = 0.0  # when the timeout was last reset, on the event loop's clock
        self._timeout = asyncio.timeout(accept_s)
        self._digest = hashlib.sha256()
        self._is_running = True  # aiohttp reads `_body` in its own task, which may outlive `run`
        self._body_ended = False  # Once set, the node may have the whole value, and may apply it.
        # If `_body` can't read the file, `run` raises this instead of retrying.
        self._file_error: Exception | None = None

    async def run(
        self, connections: Connections, request: Request, origin: str, link: Link
    ) -> Response | _FailedAttempt:
        """Sends the request. If reading the file fails, raises that error."""
        url = request.url(origin)
        try:
            async with self._timeout:
                return await connections.request(
                    request.method, url, self._body(), request.headers, fresh=True, link=link
                )
        except (NoResponse, TimeoutError) as failure:
            if self._file_error is not None:
                raise self._file_error from None
            detail = str(failure) or f"{request.method} {origin}: {ATTEMPT_TIMED_OUT}"
            # A node applies nothing until it has the whole body.
            return _FailedAttempt(
                detail,
                has_unknown_outcome=self._body_ended or self._sent == self._source.size,
                timed_out=isinstance(failure, TimeoutError) or failure.timed_out,
            )
        finally:
            self._is_running = False

    def progress(self) -> _Progress:
        """Returns the progress of the upload, including this attempt."""
        if self._sent <= self._before.sent:
            return self._before
        return replace(self._before, sent=self._sent, deadline=self._progressed_at + self._before.stall_s)

    async def _body(self) -> AsyncIterator[memoryview]:
        """Yields the file in pieces. The timeout runs while a piece is sent, but not during a read."""
        self._reset_timeout(None)
        left_s = self._before.deadline - self._progressed_at
        try:
            async for block in self._source.blocks(self._digest):
                for at in range(0, len(block), SEND_BYTES):
                    piece = memoryview(block)[at : at + SEND_BYTES]
                    self._sent += len(piece)
                    self._reset_timeout(self._before.stall_s)
                    yield piece
                self._reset_timeout(None)
        except Exception as error:  # aiohttp reports it as a failed connection.
            self._file_error = error
            raise
        self._body_ended = True
        self._reset_timeout(self._before.stall_s if self._sent > self._before.sent else left_s)

    def _reset_timeout(self, seconds: float | None) -> None:
        """Notes progress, and allows that long for the next step. None suspends the timeout."""
        self._progressed_at = asyncio.get_running_loop().time()
        if self._is_running and not self._timeout.expired():
            self._timeout.reschedule(None if seconds is None else self._progressed_at + seconds)

    def check_digest(self, response: Response) -> None:
        """Raises OutcomeUnknown if the node has stored other bytes than were sent."""
        sent = self._digest.hexdigest()
        stored = response.json().get("sha256", sent)
        if stored != sent:
            detail = (
                f"the value was altered in transit: SHA-256 {sent} was sent, but {stored} was stored; write "
                "it again"
            )
            raise OutcomeUnknown(Problem(NO_STATUS, "digest_mismatch", detail, "unknown", retryable=False))
