"""The arguments that select one key or a prefix, for the commands that revert keys or read backups."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import wraps
from typing import Any

import click

from cluster.commands.arguments import prefix_option
from raftkv.client import SyncClient
from raftkv.client.encoding import fields_of_key, key_bytes, key_text
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.record import Key


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys that the user has selected: one `key`, or else all that begin with `prefix`."""

    key: str | None = None
    prefix: str = ""

    @property
    def start(self) -> Key:
        return key_bytes(self.prefix if self.key is None else self.key)

    @property
    def end(self) -> Key | None:
        """The first possible key after the selection, or None if there is none."""
        return prefix_end(self.start) if self.key is None else self.start + b"\0"

    @property
    def is_everything(self) -> bool:
        return self.key is None and not self.prefix

    def as_arguments(self) -> list[str]:
        """Returns the arguments of a revert that select these keys."""
        if self.is_everything:
            return ["--all"]
        return ["--prefix", self.prefix] if self.key is None else [self.key]

    @property
    def bounds(self) -> dict[str, Any]:
        """The arguments of the client's `list` that select these keys."""
        return {"start": key_text(self.start), "end": None if self.end is None else key_text(self.end)}

    @property
    def query(self) -> dict[str, str]:
        return fields_of_key(self.prefix, "prefix") if self.key is None else fields_of_key(self.key)

    def contains(self, other: Keys) -> bool:
        return other.start.startswith(self.start) if self.key is None else other == self


def selection_arguments(selections: Sequence[Keys]) -> list[str]:
    """Returns the last arguments of a revert that selects all of these keys."""
    selections = _outermost(selections)
    options = [word for keys in selections if keys.key is None for word in keys.as_arguments()]
    names = [keys.key for keys in selections if keys.key is not None]
    return [*options, *(["--"] if any(name.startswith("-") for name in names) else []), *names]


def enclosing(names: Sequence[str]) -> Keys:
    """Returns the smallest selection that has all of these keys."""
    prefix, last = min(names), max(names)
    if prefix == last:
        return Keys(last)
    while not last.startswith(prefix):
        prefix = prefix[:-1]
    return Keys(prefix=prefix)


def readable_parts(client: SyncClient, keys: Keys) -> list[Keys]:
    """Returns the keys and prefixes within `keys` that the client's token may read. Raises ClientError."""
    granted = [
        Keys(grant.get("key"), grant.get("prefix", ""))
        for grant in client.own_token().get("grants", ())
        if grant["role"] in ("read", "admin") and ("key" in grant or "prefix" in grant)
    ]
    if any(each.contains(keys) for each in granted):
        return [keys]
    return _outermost([each for each in granted if keys.contains(each)])


def _outermost(selections: Sequence[Keys]) -> list[Keys]:
    prefixes = {keys for keys in selections if keys.key is None}
    return [
        keys
        for keys in dict.fromkeys(selections)
        if not any(each.contains(keys) for each in prefixes - {keys})
    ]


def keys_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds KEY and `--prefix`, passed to the command as `keys`. The default is all keys."""

    @wraps(command)
    def run(*args: Any, key: str | None, prefix: str | None, **options: Any) -> None:
        if key is not None and prefix is not None:
            raise click.UsageError("specify either a KEY or a --prefix")
        command(*args, keys=Keys(key, prefix or ""), **options)

    option = prefix_option(help="Select all keys with this prefix.", may_be_empty=False)
    return click.argument("key", required=False)(option(run))
