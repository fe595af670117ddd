"""Prevents a copy of a cluster, made for a rehearsal or for staging, from being mistaken for the original.

Unlike a cluster restored after a disaster, a copy does not announce that it replaces the original. So the
original's members keep running (`succession.py`), and clients don't switch to the copy. But if the copy runs
at an address of the original, the original's clients and load balancers may connect to it, and most can't
tell one cluster from another. They would read old data, and lose their writes. So a copy refuses to start at
any of those addresses, which `original.json` in its data directory lists.

Host names are resolved before addresses are compared. A forwarded port can't be seen from this machine, so a
copy also stops as soon as a member of the original dials it.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from raftkv.errors import ConfigError
from raftkv.model import Member
from raftkv.net.addresses import Address, parse_address, port_of
from raftkv.net.resolver import lookup
from raftkv.system.sync import replace_file

FILE: Final = "original.json"
_WILDCARDS: Final = ("", "0.0.0.0", "::")


class Original(msgspec.Struct, frozen=True):
    """The cluster that a copy was made from, and its members as far as the copied data names them."""

    cluster: str
    members: tuple[Member, ...]

    def occupant(self, addresses: Iterable[Address]) -> Member | None:
        """Returns a member that has one of these addresses, under any name. Blocks."""
        wanted = set(addresses)
        for member in self.members:
            for host, port in addresses_of(member):
                if any(port == own_port and _leads_to(host, own_host) for own_host, own_port in wanted):
                    return member
        return None


def addresses_of(member: Member) -> list[Address]:
    host, port = parse_address(member.peer)
    url = member.client_url
    return [(host.lower(), port), *([(urlsplit(url).hostname or "", port_of(url))] if url else [])]


def mark_as_copy(directory: Path, original: Original) -> None:
    """Blocks. Raises OSError."""
    replace_file(directory / FILE, msgspec.json.encode(original) + b"\n")


def load_original(directory: Path) -> Original | None:
    """Returns None unless the directory holds a copy. Blocks. Raises ConfigError."""
    path = directory / FILE
    if not os.path.exists(path):  # Opening the directory explains whatever else is wrong with it.
        return None
    try:
        original = msgspec.json.decode(path.read_bytes(), type=Original)
        for member in original.members:
            addresses_of(member)  # raises ValueError
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise ConfigError(
            f"{path} can't be read ({error}). It prevents this copy of a cluster from using the original's "
            "addresses. If this node uses none of them, delete the file"
        ) from error
    return original


def reject_address_of_original(directory: Path, own: Member, listeners: Iterable[Address]) -> None:
    """Raises ConfigError if the directory holds a copy, and the node would advertise an address of the
    original, or listen on one. Blocks."""
    original = load_original(directory)
    if original is None:
        return
    addresses = addresses_of(own)
    own_hosts = [host for host, _ in addresses]
    for host, port in listeners:
        addresses += [(each, port) for each in ([host, *own_hosts] if host in _WILDCARDS else [host])]
    if (occupant := original.occupant(addresses)) is not None:
        raise mistaken_for(f"{occupant.name} ({occupant.peer}, {occupant.client_url})", original, directory)


def mistaken_for(member: str, original: Original, directory: Path) -> ConfigError:
    return ConfigError(
        f"{directory} contains a copy of cluster {original.cluster}, whose clients would mistake this node "
        f"for {member}. Give it other ports in --api, --raft and --member. If no node or client of that "
        f"cluster can reach this machine, delete {directory / FILE} instead"
    )


def _leads_to(dialed: str, listening: str) -> bool:
    if listening in _WILDCARDS:
        return any(map(_is_local, _resolved(dialed)))
    return dialed == listening or not _resolved(dialed).isdisjoint(_resolved(listening))


def _resolved(host: str) -> set[str]:
    try:
        return {address["host"] for address in lookup(host)}
    except (OSError, ValueError):  # The original's names need not exist where a copy runs.
        return set()


def _is_local(ip: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as probe:
            probe.bind((ip, 0))
    except OSError:
        return False
    return True
