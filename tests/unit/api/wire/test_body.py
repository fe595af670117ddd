"""A request body, between its connection and its reader."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from raftkv.api.wire.body import Body, BodyConnection
from raftkv.errors import Overloaded


async def test_nothing_after_dropped_bytes_reaches_the_reader() -> None:
    """A batch would join the bytes around the gap to a line that the client never sent."""
    body = Body(None, cast(BodyConnection, SimpleNamespace(resume_body=lambda: None)))
    pieces = body.pieces()
    body.feed_frame(b'{"key": "a", ', ends=False)
    await anext(pieces)

    body.feed_frame(b'"value": "1"}\n{"key": "b", ', ends=False)
    assert body.reject(Overloaded("no room"))
    body.feed_frame(b'"value": "2"}\n', ends=True)

    with pytest.raises(Overloaded):
        await anext(pieces)
