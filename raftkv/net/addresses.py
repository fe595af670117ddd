"""How a member's name and addresses are written: in settings, and in requests that change the members. PURE.

Each raises ValueError, which says what is wrong; who asked says where it stood.
"""

from __future__ import annotations

import re
from urllib.parse import urlsplit

Address = tuple[str, int]

# A host name has at most 253. Members tell each other the addresses of all in one short message.
ADDRESS_BYTES_MAX = 300

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")


def parse_name(text: str) -> str:
    if not _NAME.fullmatch(text):
        raise ValueError("not a node's name")
    return text


def parse_address(text: str) -> Address:
    """HOST:PORT, [IPv6]:PORT, or :PORT for every IPv4 address of the machine."""
    _check_text(text)
    host, colon, port = text.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise ValueError("no port from 1 to 65535 after the last colon")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError("write an IPv6 address in brackets: [::1]:8400")
    if any(character in "/[]@" for character in host) or not _is_host(host):
        raise ValueError(f"{host!r} is not a host name or address")
    return host or "0.0.0.0", int(port)


def both_families(host: str) -> str | None:
    """For a loop's `create_server`. `::` means every address, as it does to Linux; to a loop it is all of
    IPv6, and None is every address."""
    return None if host == "::" else host


def parse_peer(text: str) -> str:
    """The address of a raft port as the other members dial it."""
    if text.startswith(":"):
        raise ValueError("the raft address needs a host that the other members can dial")
    parse_address(text)
    return text


def parse_client_url(text: str) -> str:
    """http(s)://HOST[:PORT], without a path: what clients are sent to. A slash at the end is dropped."""
    _check_text(text)
    parts = urlsplit(text)
    if parts.scheme not in ("http", "https") or not parts.hostname or not _is_host(parts.hostname):
        raise ValueError(f"{text!r} is not an http:// or https:// URL with a host")
    if parts.path not in ("", "/") or parts.query or parts.fragment or parts.username is not None:
        raise ValueError(f"{text!r} has more than scheme, host and port")
    if parts.port == 0:
        raise ValueError(f"{text!r} has port 0")
    return text.rstrip("/")


def _check_text(text: str) -> None:
    if not text.isprintable() or " " in text:
        raise ValueError("it has a space or a control character")
    if len(text.encode()) > ADDRESS_BYTES_MAX:
        raise ValueError(f"longer than {ADDRESS_BYTES_MAX} bytes")


def _is_host(name: str) -> bool:
    """Whether a resolver takes it."""
    try:
        name.encode("idna")
    except UnicodeError:
        return False
    return True
