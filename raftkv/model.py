"""The values that the layers pass to each other: items, results of commands, members, identities.

All of them are frozen. Keys are bytes, mostly UTF-8, and the store is in the order of these bytes.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass

import msgspec

DEFAULT_CONTENT_TYPE = "application/octet-stream"


@dataclass(frozen=True, slots=True)
class Item:
    """One key at one revision. `version` counts the writes since its creation, from 1. `lease`: its lease, or
    0."""

    key: bytes
    value: bytes
    content_type: str
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


def key_fields(key: bytes, name: str = "key") -> dict[str, str]:
    """A key, or the beginning of one, as JSON and queries have it. Keys that came through etcd's API may be
    any bytes. One that is not UTF-8 is in base64, and called `key_base64`."""
    try:
        return {name: key.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(key).decode()}


# --- results: what `Machine.apply` answers for each command. Values, never exceptions. ------------------


class Result(msgspec.Struct, frozen=True, gc=False):
    """What a command is answered with. A struct costs a fifth of a frozen dataclass: each node makes two for
    each write. The `tag` of each kind names it among the outcomes that are kept, so it never changes."""


class Refused(Result, frozen=True, gc=False):
    """Nothing has changed."""


class IdempotencyMismatch(Result, frozen=True, gc=False):
    """The idempotency key was used before, for a different request."""


class IdempotencyExpired(Result, frozen=True, gc=False):
    """n lies below the window of its client's last outcomes. `lowest` is the lowest n still accepted."""

    lowest: int


class Reconfigured(Result, frozen=True, gc=False):
    """The log entry with this membership was committed. No command's result, but told in the same way."""

    membership: Membership


class Applied(msgspec.Struct, frozen=True, gc=False):
    """A command's result as applied at log `index`. `replayed`: the stored outcome of an earlier attempt."""

    index: int
    result: Result
    replayed: bool = False


# --- who is who ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster. `peer` is HOST:PORT of its raft listener, `client_url` its advertised URL."""

    name: str
    peer: str
    client_url: str

    @property
    def is_placeholder(self) -> bool:
        """Whether only its address is known, because it was added through etcd's API and has not started."""
        return not self.client_url


@dataclass(frozen=True, slots=True)
class Identity:
    """Who this node is. `instance` is drawn once for an empty disk; `cluster` is empty until formed."""

    name: str
    instance: str  # 32 hex digits
    cluster: str  # 32 hex digits, or "" before the cluster has formed


@dataclass(frozen=True, slots=True)
class StoreIdentity:
    """The store of a cluster's backups: where it is, and the id that it must show."""

    url: str
    id: str  # 32 hex digits


class Membership(msgspec.Struct, frozen=True, omit_defaults=True):
    """The replicated configuration: the members in order of name, and each one's disk.

    - `instances` has the ids of their disks; "" for a new member that has not connected yet.
    - `learners` receive the log but have no vote. Those in `promoting` become voters once they have caught
      up.
    - `level` is the protocol that every member speaks. Nothing newer may be written.
    - `store` is the store for backups, or None.
    - `placeholders` maps members that began as a placeholder to its name, from which their etcd id derives.
    - (`term`, `index`) of its log entry orders the memberships of one cluster.
    """

    cluster: str
    members: tuple[Member, ...]
    instances: tuple[tuple[str, str], ...]  # (name, instance), in order of name
    learners: tuple[str, ...] = ()
    promoting: tuple[str, ...] = ()
    level: int = 1
    term: int = 0
    index: int = 1
    store: StoreIdentity | None = None
    placeholders: tuple[tuple[str, str], ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.members)

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.members if member.name not in self.learners)

    @property
    def version(self) -> tuple[int, int]:
        return self.term, self.index

    def member(self, name: str) -> Member | None:
        return next((member for member in self.members if member.name == name), None)

    def instance(self, name: str) -> str | None:
        """ "" for a member that has not connected yet, None for a stranger."""
        return dict(self.instances).get(name)
