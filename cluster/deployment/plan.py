"""A cluster's hosts and options, as `cluster.json` holds them. PURE."""

from __future__ import annotations

import re
from collections.abc import Collection
from ipaddress import ip_address
from itertools import count

import msgspec

from raftkv.model import Member
from raftkv.net.addresses import parse_name

_LABEL = r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?"  # one part of a DNS name
_DNS_NAME_LENGTH_MAX = 253


class DeploymentPlan(msgspec.Struct, frozen=True):
    """What the cluster should look like. The field names are the keys of `cluster.json`."""

    hosts: dict[str, str]  # each member's host, by name; no two members share one
    port: int  # The API port, which is the same on every host.
    snapshots: str | None = None  # the backup store's URL, or None for a cluster without backups
    aliases: tuple[str, ...] = ()  # further names in every node's certificate

    @property
    def raft_port(self) -> int:
        return self.port + 1

    def member(self, name: str) -> Member:
        host = self.hosts[name]
        host = f"[{host}]" if ":" in host else host  # IPv6
        return Member(name, f"{host}:{self.raft_port}", f"https://{host}:{self.port}")

    @property
    def members(self) -> list[Member]:
        return [self.member(name) for name in self.hosts]

    def with_host(self, text: str) -> tuple[DeploymentPlan, str]:
        """Returns the plan with `[NAME=]HOST` in it, and that member's name.

        Adding a member again changes nothing. Raises ValueError if the text is malformed, or if the name or
        the host belongs to another member.
        """
        name, _, host = text.rpartition("=")
        host = parse_host(host)
        occupant = next((member for member, its_host in self.hosts.items() if its_host == host), None)
        if name:
            name = parse_name(name)
        else:
            name = occupant or _default_name(host, self.hosts)
        if occupant is not None and occupant != name:
            raise ValueError(f"{occupant} is already the member at {host}")
        if name in self.hosts and self.hosts[name] != host:
            raise ValueError(f"{name} is already the member at {self.hosts[name]}")
        return msgspec.structs.replace(self, hosts={**self.hosts, name: host}), name

    def without(self, name: str) -> DeploymentPlan:
        hosts = {other: host for other, host in self.hosts.items() if other != name}
        return msgspec.structs.replace(self, hosts=hosts)


def parse_host(text: str) -> str:
    """Returns a DNS name or an IP address in the form that a certificate needs. Raises ValueError."""
    try:
        address = ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        host = text.rstrip(".").lower().encode("idna").decode()
        if not _is_dns_name(host):
            raise ValueError("specify a host name or an IP address, without a scheme, user or port") from None
        return host
    if address.is_unspecified or "%" in text:  # An IPv6 zone, as in fe80::1%eth0, is local to one machine.
        raise ValueError("other machines can't connect to this address")
    return str(address)


def _is_dns_name(host: str) -> bool:
    if len(host) > _DNS_NAME_LENGTH_MAX or not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", host):
        return False
    return not host.split(".")[-1].isdigit()  # That is a mistyped address, such as 10.0.0.256.


def _default_name(host: str, taken: Collection[str]) -> str:
    """Returns the first label of a DNS name, or else the first free name of n1, n2 and so on."""
    label = host.partition(".")[0]
    if label[0].isalpha() and ":" not in label and label not in taken:
        return label
    numbered = (f"n{number}" for number in count(1))
    return next(name for name in numbered if name not in taken)
