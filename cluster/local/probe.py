"""A blocking GET for polling a node that may be starting, stopping or dead."""

from __future__ import annotations

import http.client
import ssl
from typing import NamedTuple
from urllib.parse import urlsplit

STATUS_TIMEOUT_SECONDS = 5.0  # a starved node is slow, not down
NO_RESPONSE = 0  # in place of an HTTP status


class Reply(NamedTuple):
    status: int  # or NO_RESPONSE
    body: bytes


def get(
    url: str,
    timeout_s: float = STATUS_TIMEOUT_SECONDS,
    *,
    tls: ssl.SSLContext | None = None,
    token: str | None = None,
) -> Reply:
    """Sends a GET and never raises."""
    parts = urlsplit(url)
    assert parts.hostname is not None
    if parts.scheme == "https":
        connection: http.client.HTTPConnection = http.client.HTTPSConnection(
            parts.hostname, parts.port, timeout=timeout_s, context=tls
        )
    else:
        connection = http.client.HTTPConnection(parts.hostname, parts.port, timeout=timeout_s)
    try:
        headers = {"Connection": "close"}
        if token is not None:
            headers["Authorization"] = f"Bearer {token}"
        connection.request("GET", parts.path, headers=headers)
        response = connection.getresponse()
        return Reply(response.status, response.read())
    except (OSError, http.client.HTTPException):
        return Reply(NO_RESPONSE, b"")
    finally:
        connection.close()
