"""Chooses the leader's URL for a client that reaches the nodes through a port mapping.

Containers know each other as `http://n1:8400`, and their host knows them as `http://127.0.0.1:8410`. No URL
works on both sides, so a client that has used this node's *published* URL is sent to the leader's.
"""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urlsplit

from raftkv.net.addresses import is_loopback


def published_url(urls: Mapping[str, str], own: str, leader: str, host: str, client: str) -> str | None:
    """Returns the leader's entry in `urls`, or None if the client needs its advertised URL. `host` is the
    request's Host header, and `client` the address that it came from."""
    # A process inside this node's container may send the same Host header as one on the host.
    if own not in urls or leader not in urls or is_loopback(client):
        return None
    try:
        return urls[leader].rstrip("/") if _authority(f"//{host}") == _authority(urls[own]) else None
    except ValueError:  # The Host header is malformed.
        return None


def _authority(url: str) -> tuple[str, int | None]:
    parts = urlsplit(url)
    name = parts.hostname or ""
    return "localhost" if is_loopback(name) else name, None if parts.port in (80, 443) else parts.port
