"""The headers of an HTTP/2 request."""

from __future__ import annotations

from tests.contract.http2 import Headers
from tests.contract.test_http import *  # noqa: F403


def request_headers(method: str, path: str, *extra: tuple[str, str]) -> Headers:
    return [(":method", method), (":scheme", "http"), (":authority", "test"), (":path", path), *extra]
