"""When an upload gives up, starts again, or leaves its outcome unknown. The nodes are scripted."""

from __future__ import annotations

import asyncio
import hashlib
import io
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

import pytest
import urllib3

from cluster.commands.progress import _ProgressFile
from raftkv.client import BadRequest, Client, OutcomeUnknown, Unavailable, writes
from raftkv.client.responses import Response
from raftkv.client.transport import uploads
from raftkv.client.transport.connections import NoResponse
from raftkv.client.transport.requests import requests_of
from tests.unit.client.virtual import N1, N2, NEVER_S, in_virtual_time, now_s, ok, refusal

VALUE = b"abcdefgh"  # four blocks
TIMEOUT_S = 10
STORED = ok(revision=1)
ALL = len(VALUE) + 1  # pieces, and the end of the body


class Node(NamedTuple):
    """Reads `pieces` of the body, each in `piece_s`. Then responds, breaks (None), or is silent (seconds)."""

    pieces: int
    then: Response | float | None = None
    piece_s: float = 0


class Cluster:
    """Each attempt meets the next of `nodes`, of which the last repeats."""

    def __init__(self, *nodes: Node, **options: object) -> None:
        self.client = Client((N1, N2), timeout_s=TIMEOUT_S, **options)
        self.nodes = list(nodes)
        self.attempts: list[tuple[float, str]] = []
        self.headers: list[dict] = []
        self.received = b""
        requests_of(self.client).connections.request = self._request

    async def _request(self, method, url, body, headers, **_) -> Response:
        node = self.nodes.pop(0) if len(self.nodes) > 1 else self.nodes[0]
        self.attempts.append((now_s(), str(url.origin())))
        self.headers.append(headers)
        self.received = b""
        try:
            for _ in range(node.pieces):
                self.received += await anext(body, b"")
                await asyncio.sleep(node.piece_s)
        except OSError:
            raise NoResponse("the body failed", connected=True) from None
        if isinstance(node.then, Response):
            return node.then
        await asyncio.sleep(node.then or 0)
        raise NoResponse("reset", connected=True)


class Pipe(io.BytesIO):
    def seekable(self) -> bool:
        return False


@pytest.fixture(autouse=True)
def tiny_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    async def at_once(job: Callable):
        return job()

    for module in (uploads, writes):
        monkeypatch.setattr(module, "in_thread", at_once)
        monkeypatch.setattr(module, "STREAMED_BYTES_MIN", 2)
    monkeypatch.setattr(uploads, "READ_BYTES", 2)
    monkeypatch.setattr(uploads, "SEND_BYTES", 1)


@in_virtual_time
async def test_an_upload_lasts_as_long_as_it_advances_even_across_nodes() -> None:
    cluster = Cluster(Node(4, piece_s=4), Node(ALL, STORED, piece_s=9))
    await cluster.client.put("a", VALUE)
    assert ([node for _, node in cluster.attempts], cluster.received) == ([N1, N2], VALUE)
    assert cluster.headers[0] == cluster.headers[1]
    assert cluster.headers[0]["Content-Length"] == "8"


@in_virtual_time
async def test_waiting_for_the_file_is_no_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    async def slowly(job: Callable):
        await asyncio.sleep(2 * TIMEOUT_S)
        return job()

    monkeypatch.setattr(uploads, "in_thread", slowly)
    cluster = Cluster(Node(ALL, STORED))
    await cluster.client.put("a", VALUE)
    assert len(cluster.attempts) == 1


@in_virtual_time
async def test_each_node_that_does_not_accept_gives_the_next_more_time() -> None:
    cluster = Cluster(Node(0, NEVER_S))
    with pytest.raises(Unavailable, match="no response in time"):
        await cluster.client.put("a", VALUE)
    first, second, third = (at_s for at_s, _ in cluster.attempts)
    assert (first, 2.5 < second < 2.6, 7.5 < third < 7.6, now_s()) == (0, True, True, TIMEOUT_S)


@pytest.mark.parametrize("file", [io.BytesIO, Pipe])
@pytest.mark.parametrize("pieces", [3, len(VALUE), ALL])
@pytest.mark.parametrize("then", [None, NEVER_S], ids=["breaks", "stalls"])
@in_virtual_time
async def test_the_outcome_is_unknown_only_if_a_node_may_have_had_all(file, pieces: int, then) -> None:
    has_all = pieces == ALL or (pieces == len(VALUE) and file is not Pipe)  # Only its end completes a pipe.
    cluster = Cluster(Node(pieces, then))
    with pytest.raises(OutcomeUnknown if has_all else Unavailable):
        await cluster.client.put("a", file(VALUE))
    assert now_s() <= 2 * TIMEOUT_S
    assert file is not Pipe or len(cluster.attempts) == 1


@in_virtual_time
async def test_sending_everything_again_gains_no_time() -> None:
    with pytest.raises(OutcomeUnknown):
        await Cluster(Node(ALL, 6), Node(ALL, NEVER_S)).client.put("a", VALUE)
    assert now_s() == TIMEOUT_S


@pytest.mark.parametrize(("idempotent", "key"), [(True, None), (True, "own"), (False, "own"), (False, None)])
@in_virtual_time
async def test_an_upload_in_doubt_is_repeated_only_with_an_idempotency_key(idempotent, key) -> None:
    cluster = Cluster(Node(ALL), Node(ALL, STORED), idempotent=idempotent)
    if idempotent or key:
        await cluster.client.put("a", VALUE, idempotency_key=key)
        assert cluster.headers[1]["Idempotency-Key"].startswith(key or "upload-")
    else:
        with pytest.raises(OutcomeUnknown):
            await cluster.client.put("a", VALUE)
        assert ["Idempotency-Key" in headers for headers in cluster.headers] == [False]


@pytest.mark.parametrize(
    ("response", "error"), [(refusal(403, "forbidden"), BadRequest), (ok(sha256="other"), OutcomeUnknown)]
)
@in_virtual_time
async def test_a_rejection_or_another_digest_is_final(response: Response, error: type) -> None:
    cluster = Cluster(Node(ALL, response))
    with pytest.raises(error):
        await cluster.client.put("a", VALUE)
    assert len(cluster.attempts) == 1


@in_virtual_time
async def test_a_file_that_shrinks_or_has_text_is_not_stored() -> None:
    class Shrinking(io.BytesIO):
        def read(self, size: int = -1) -> bytes:
            return super().read(size) if self.tell() < 4 else b""

    cluster = Cluster(Node(ALL, STORED))
    with pytest.raises(OSError, match="shrank from 8 to 4 bytes"):
        await cluster.client.put("a", Shrinking(VALUE))
    with pytest.raises(TypeError, match="binary mode"):
        await cluster.client.put("a", io.StringIO("text"))
    assert len(cluster.attempts) == 1


@pytest.mark.parametrize("then", [None, refusal(403, "forbidden"), NEVER_S])
@in_virtual_time
async def test_the_rest_of_a_failed_upload_is_not_stored_as_the_value(then) -> None:
    file = io.BytesIO(VALUE)
    with pytest.raises((Unavailable, BadRequest, TimeoutError)):
        await asyncio.wait_for(Cluster(Node(3, then)).client.put("a", file), 1)
    assert 0 < file.tell() < len(VALUE)
    cluster = Cluster(Node(ALL, STORED))
    with pytest.raises(ValueError, match="not at its start"):
        await cluster.client.put("a", file)
    file.seek(0)
    await cluster.client.put("a", file)


def test_a_file_need_not_be_hashable() -> None:
    class Unhashable(io.BytesIO):
        __hash__ = None

    assert uploads.Source(Unhashable(b"a")).head == b"a"


@pytest.mark.parametrize("position", [1, len(VALUE) - 1, len(VALUE)])
@in_virtual_time
async def test_the_rest_of_a_file_that_was_used_is_not_stored_as_the_value(position: int) -> None:
    file, cluster = io.BytesIO(), Cluster(Node(ALL, STORED))
    assert uploads.Source(file).head == b""  # An empty file is deliberate.
    file.write(VALUE)
    file.seek(position)
    with pytest.raises(ValueError, match=r"seek\(0\)"):
        await cluster.client.put("a", file)
    assert not cluster.attempts


@pytest.mark.parametrize("content", [b"a", VALUE])
def test_what_is_left_of_a_pipe_is_not_stored_as_the_value(content: bytes) -> None:
    pipe = Pipe(content)
    assert content.startswith(uploads.Source(pipe).head)
    with pytest.raises(ValueError, match="Open it again"):
        uploads.Source(pipe)


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("has_progress", [False, True])
async def test_a_slow_pipe_is_sent_before_it_fills_a_block(monkeypatch, is_slow, has_progress) -> None:
    class Lines(io.RawIOBase):
        def readable(self) -> bool:
            return True

        def readinto(self, buffer) -> int:
            return content.readinto(memoryview(buffer)[:5])

    monkeypatch.setattr(uploads, "STREAMED_BYTES_MIN", 10)
    monkeypatch.setattr(uploads, "READ_BYTES", 20)
    monkeypatch.setattr(uploads, "monotonic", count(0.0, 2.0 * is_slow).__next__)
    content, pipe = io.BytesIO(b"line\n" * 10), io.BufferedReader(Lines())
    source = uploads.Source(_ProgressFile(pipe, lambda done: None) if has_progress else pipe)
    blocks = [block async for block in source.blocks(hashlib.sha256())]
    assert blocks == [b"line\n" * lines for lines in ([2, *[1] * 8] if is_slow else [2, 4, 4])]


def test_a_response_body_that_was_read_is_not_stored_as_an_empty_value() -> None:
    unread, consumed = (
        urllib3.HTTPResponse(io.BytesIO(b"a"), preload_content=each) for each in (False, True)
    )
    assert uploads.Source(unread).head == b"a"
    with pytest.raises(ValueError, match="not at its start"):
        uploads.Source(consumed)


@pytest.mark.parametrize("error", [AttributeError, NotImplementedError, io.UnsupportedOperation])
def test_a_stream_need_not_know_its_position(error: type[Exception]) -> None:
    class Unsure(Pipe):
        def tell(self) -> int:
            raise error

    assert uploads.Source(Unsure(b"a")).head == b"a"


def test_a_cancelled_call_that_is_still_reading_excludes_the_next() -> None:
    class Observed(io.BytesIO):
        def read(self, size: int = -1) -> bytes:
            locks.append(uploads._LOCKS[self])
            assert locks[-1].locked()
            return super().read(size)

    file, locks = Observed(VALUE), []
    for _ in range(2):
        file.seek(0)
        uploads.Source(file)._read_at(4, hashlib.sha256())
    assert len(set(locks)) == 1
