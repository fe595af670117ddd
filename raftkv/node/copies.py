"""Keeps a copy of a cluster, made for a rehearsal or for staging, out of its original's way.

A copy names no predecessor, so no member stops for it (`succession.py`), and no client prefers it. But the
original's clients and load balancers still know the address of the machine that it was made on, and most
can't tell one cluster from another. They would read old data there, and lose their writes. So a copy does not
run at an address of its original, which a file in its data directory lists.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from raftkv.errors import ConfigError
from raftkv.model import Member
from raftkv.net.addresses import Address, parse_address, port_of
from raftkv.system.sync import replace_file

FILE: Final = "original.json"


class Original(msgspec.Struct, frozen=True):
    """The cluster that a copy was made from, and its members as far as the copied data names them."""

    cluster: str
    members: tuple[Member, ...]

    def occupant(self, addresses: Iterable[Address]) -> Member | None:
        """Returns a member that has one of these addresses."""
        wanted = set(addresses)
        return next((member for member in self.members if wanted.intersection(addresses_of(member))), None)


def addresses_of(member: Member) -> list[Address]:
    host, port = parse_address(member.peer)
    url = member.client_url
    return [(host.lower(), port), *([(urlsplit(url).hostname or "", port_of(url))] if url else [])]


def mark_as_copy(directory: Path, original: Original) -> None:
    """Blocks. Raises OSError."""
    replace_file(directory / FILE, msgspec.json.encode(original) + b"\n")


def refuse_originals_address(directory: Path, own: Member, listeners: Iterable[Address]) -> None:
    """Raises ConfigError if the directory holds a copy, and the node would advertise an address of the
    original, or listen on one. Blocks."""
    addresses = addresses_of(own)
    own_hosts = [host for host, _ in addresses]
    for host, port in listeners:
        addresses += [(each, port) for each in (own_hosts if host in ("", "0.0.0.0", "::") else [host])]
    path = directory / FILE
    if not os.path.exists(path):  # Opening the directory explains whatever else is wrong with it.
        return
    try:
        original = msgspec.json.decode(path.read_bytes(), type=Original)
        occupant = original.occupant(addresses)
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise ConfigError(
            f"{path} can't be read ({error}). It keeps this copy of a cluster off the original's addresses. "
            "If this node has none of those, delete the file"
        ) from error
    if occupant is not None:
        raise ConfigError(
            f"{directory} holds a copy of cluster {original.cluster}, whose clients would take this node for "
            f"{occupant.name} ({occupant.peer}, {occupant.client_url}). Give it other ports in --api, --raft "
            f"and --member. If nothing of that cluster can reach this machine, delete {path} instead"
        )
