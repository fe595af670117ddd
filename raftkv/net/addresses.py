"""Parses member names and addresses, for settings and membership requests. No I/O.

Each parser raises ValueError with the reason. The caller adds which setting or field was wrong.
"""

from __future__ import annotations

import re
from ipaddress import ip_address
from urllib.parse import urlsplit

Address = tuple[str, int]

# A host name has at most 253 bytes. Members exchange all addresses in one short message.
ADDRESS_BYTES_MAX = 300

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")


def parse_name(text: str) -> str:
    if not NAME.fullmatch(text):
        raise ValueError(f"{text!r} is not a valid node name")
    return text


def parse_address(text: str) -> Address:
    """Parses HOST:PORT, [IPv6]:PORT, or :PORT for every IPv4 address of the machine."""
    _check_text(text)
    host, colon, port = text.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError("the port must be from 1 to 65535")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError("write an IPv6 address in brackets: [::1]:8400")
    if any(character in "/[]@" for character in host) or not _is_host(host):
        raise ValueError(f"{host!r} is not a host name or address")
    return host or "0.0.0.0", int(port)


def is_wildcard(host: str) -> bool:
    """Whether the host means "every address" to a listener. Whoever dials it reaches their own machine."""
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return re.fullmatch(r"0+(\.0+){0,3}", host) is not None  # Resolvers accept short forms such as 0.


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach the host. No name is resolved."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower().rstrip(".") == "localhost"


def both_families(host: str) -> str | None:
    """Returns the host to pass to `loop.create_server`. Linux treats `::` as every address, but asyncio
    treats it as IPv6 only and needs None for both families."""
    return None if host == "::" else host


def parse_peer(text: str) -> str:
    """Validates a Raft address that other members will dial."""
    if text.startswith(":"):
        raise ValueError("the raft address needs a host that the other members can dial")
    parse_address(text)
    return text


def parse_client_url(text: str) -> str:
    """Validates an advertised URL: http(s)://HOST[:PORT] without a path. A trailing slash is dropped."""
    _check_text(text)
    parts = urlsplit(text)
    if parts.scheme not in ("http", "https") or not parts.hostname or not _is_host(parts.hostname):
        raise ValueError(f"{text!r} is not an http:// or https:// URL with a host")
    if parts.path not in ("", "/") or parts.query or parts.fragment or parts.username is not None:
        raise ValueError(f"{text!r} has more than scheme, host and port")
    if parts.port == 0:
        raise ValueError(f"{text!r} has port 0")
    return text.rstrip("/")


def port_of(url: str) -> int:
    """Returns the port of an HTTP URL, which may be its scheme's default."""
    parts = urlsplit(url)
    default = 443 if parts.scheme == "https" else 80
    return parts.port or default


def _check_text(text: str) -> None:
    if not text.isprintable() or " " in text:
        raise ValueError("it has a space or a control character")
    if len(text.encode()) > ADDRESS_BYTES_MAX:
        raise ValueError(f"longer than {ADDRESS_BYTES_MAX} bytes")


def _is_host(name: str) -> bool:
    """Returns whether a resolver would accept the name."""
    try:
        name.encode("idna")
    except UnicodeError:
        return False
    return True
