"""A large value arrives whole and from one revision, or not at all. The streams are scripted."""

from __future__ import annotations

import base64
import hashlib

import pytest

from raftkv.client import NotARaftkv, NotFound, StreamCut
from raftkv.client.responses import Response
from raftkv.client.transport import downloads
from raftkv.client.transport.downloads import RESUMES_MAX
from tests.unit.client.virtual import N1, N2, Body, Nodes, refusal

VALUE = b"abcdef"
DIGEST = f"sha-256=:{base64.b64encode(hashlib.sha256(VALUE).digest()).decode()}:"


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(downloads, "BLOCK_BYTES", 2)


def stream(*pieces, at: int = 0, node: str = N1, size: int | None = len(VALUE), **headers: str) -> Response:
    body = Body(*pieces, node=node)
    body.content_length = size
    usual = {"etag": '"7"', "repr-digest": DIGEST, "content-range": f"bytes {at}-5/6"}
    return Response(206 if at else 200, usual | headers, b"", stream=body)


@pytest.mark.parametrize("odd", [{"etag": ""}, {"size": None}, {"at": 1}])
async def test_a_response_that_is_not_a_whole_value_is_refused_and_closed(odd: dict) -> None:
    response = stream(**odd)
    with pytest.raises(NotARaftkv):
        await Nodes(response).client.get("a")
    assert response.stream.closed


async def test_a_value_is_read_from_one_stream_which_is_closed_afterwards() -> None:
    nodes = Nodes(response := stream(b"a", b"b", b"cd", b"ef", **{"repr-digest": ""}))
    assert (await nodes.client.get("a")).value == VALUE
    assert (len(nodes.attempts), response.stream.closed) == (1, True)


async def test_a_download_goes_from_node_to_node_for_as_long_as_it_advances() -> None:
    nodes = Nodes(endpoints=(N1, N2))

    def respond(attempt) -> Response:
        """Only every third connection delivers a byte."""
        at = int(attempt.headers.get("Range", "bytes=0-")[6:-1])
        delivers = len(nodes.attempts) % RESUMES_MAX == 0
        return stream(*[VALUE[at : at + 1]] * delivers, at=at, node=attempt.node)

    nodes.respond = respond
    assert (await nodes.client.get("a")).value == VALUE
    assert [attempt.node for attempt in nodes.attempts[:3]] == [N1, N2, N1]


async def test_a_download_that_does_not_advance_ends() -> None:
    nodes = Nodes(stream())
    with pytest.raises(StreamCut, match="stopped after 0 of 6 bytes"):
        await nodes.client.get("a")
    assert len(nodes.attempts) == RESUMES_MAX + 1


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        (stream(b"ab"), StreamCut),
        (Response(206, {"content-range": "bytes 2-5/6"}, b"cdef"), StreamCut),
        (refusal(404, "key_not_found"), NotFound),
    ],
    ids=["from the start", "no stream", "gone"],
)
async def test_a_download_continues_only_with_the_right_bytes(rest: Response, error: type) -> None:
    with pytest.raises(error, match=r"ignores Range|key_not_found"):
        await Nodes(stream(b"ab"), rest).client.get("a")


async def test_reading_out_of_order_is_no_damage() -> None:
    nodes = Nodes(stream(), stream(b"ef", at=4), stream(b"ab", b"cd", b"ef"))
    async with nodes.client.open("a") as file:
        with pytest.raises(OSError, match="is negative"):
            file.seek(-1)
        file.seek(4)
        assert await file.read() == b"ef"
        file.seek(0)
        assert await file.read() == VALUE


async def test_a_read_that_was_interrupted_within_a_block_skips_no_bytes() -> None:
    nodes = Nodes(stream(b"a", KeyError(), b"bc", b"de"), stream(b"ab", b"cd", b"ef"))
    async with nodes.client.open("a") as file:
        with pytest.raises(KeyError):
            await file.read()
        assert await file.read() == VALUE


async def test_a_download_does_not_resume_in_another_value_with_the_same_revision() -> None:
    other = stream(b"CD", at=2, **{"repr-digest": f"sha-256=:{'A' * 43}=:"})
    async with Nodes(stream(b"ab"), other).client.open("a") as file:
        with pytest.raises(StreamCut, match="another cluster"):
            await file.read(4)
