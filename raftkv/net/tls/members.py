"""Decides whether a certificate belongs to a member. PURE.

A member's certificate normally contains the member's name, so no other certificate of the CA can stand in for
it, and the member can move to another address. Certificates that were made for etcd often contain only the
member's host, which is all that etcd checks. A node that starts with such a host-only certificate also
accepts host-only certificates from its peers. A node whose own certificate contains its name never accepts
them.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Any

PEER_SUFFIX = ".raftkv"  # a member's certificate has the DNS name NAME or NAME.raftkv


def names_member(names: Iterable[str], member: str) -> bool:
    """Whether a certificate with these DNS names is the member's. No wildcards; case matters."""
    return any(name in (member, member + PEER_SUFFIX) for name in names)


def names_host(names: tuple[str, ...], host: str) -> bool:
    """Whether a certificate with these DNS names and IP addresses is valid for the host (RFC 9525 §6.3).

    A certificate with a name of the form NAME.raftkv never matches, because it identifies only that
    member."""
    if not host or any(name.endswith(PEER_SUFFIX) for name in names):
        return False
    if (address := _as_address(host)) is not None:
        return address in map(_as_address, names)
    host = host.lower().removesuffix(".")
    _, _, parent = host.partition(".")
    accepted = (host, f"*.{parent}") if parent else (host,)
    return any(name.lower() in accepted for name in names)


def alternative_names(connection: ssl.SSLObject, *kinds: str) -> tuple[str, ...]:
    """Returns the names of these kinds in the peer's verified certificate: "DNS" or "IP Address"."""
    certificate: Any = connection.getpeercert() or {}
    return tuple(name for kind, name in certificate.get("subjectAltName", ()) if kind in kinds)


def _as_address(text: str) -> object:
    try:
        return ip_address(text)
    except ValueError:
        return None
