"""Chooses the destinations of `kv cp` and `kv mv`.

Names are plain strings, but users of the shell expect folders. If the two interpretations give different
destinations, the user is asked. With `--yes`, the names are taken literally.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import pairwise

import click

from cluster.commands.confirmation import confirm
from cluster.commands.wording import warn
from raftkv.client import SyncClient


def into_folder(sources: Sequence[str], folder: str, *, prefix: bool) -> list[tuple[str, str]]:
    """Returns each source with its destination. With `prefix`, the sources are folders. Raises UsageError."""
    if not folder or not all(sources):
        raise click.UsageError("with --into, neither the folder nor a source can be empty")
    by_destination: dict[str, str] = {}
    for source in map(_as_folder, sources) if prefix else sources:
        destination = _as_folder(folder) + _last_name(source)
        if (other := by_destination.setdefault(destination, source)) != source:
            raise click.UsageError(f"{other!r} and {source!r} would both become {destination!r}")
    for outer, inner in pairwise(sorted([*by_destination, *by_destination.values()])):
        if prefix and inner.startswith(outer):
            raise click.UsageError(f"the folders {outer!r} and {inner!r} overlap")
    return [(source, destination) for destination, source in by_destination.items()]


def confirmed_destination(
    client: SyncClient, source: str, destination: str, *, prefix: bool, dry_run: bool
) -> str:
    """Returns the destination to use. Exits unless the user confirms an ambiguous one."""
    if prefix:
        warning = _prefix_warning(client, source, destination)
    elif destination.endswith("/") and not source.endswith("/"):
        inside = destination + _last_name(source)
        asks = sys.stdin.isatty() and not dry_run
        if asks and click.confirm(f"Place {source!r} in the folder as {inside!r}, like --into?", err=True):
            return inside
        warning = f"{source!r} becomes a key named {destination!r}. To place it in that folder, use --into"
    elif source.endswith("/") and not destination.endswith("/"):
        warning = f"{source!r} is treated as one key. To select the keys in that folder, use --prefix"
    else:
        warning = None
    if warning is not None:
        warn(warning)
        confirm("Continue?", yes=dry_run)
    return destination


def _prefix_warning(client: SyncClient, source: str, destination: str) -> str | None:
    def first_keys(start: str | None = None, end: str | None = None) -> list[str]:
        return [item.key for item in client.list(source, start=start, end=end, limit=2, keys_only=True)]

    if not source or not destination or (source.endswith("/") and destination.endswith("/")):
        return None
    if source.endswith("/") or destination.endswith("/"):
        cause, examples = "only one prefix ends with a slash", first_keys()
    else:
        start, end = source + "/", source + "0"  # "0" is the character after the slash.
        if not source[-1].isalnum() and not first_keys(start, end):
            return None  # A prefix such as "user:" ends with a separator of its own.
        cause = f"the prefix {source!r} also matches keys outside the folder {start!r}"
        examples = first_keys(end=start) + first_keys(start=end)
    if not examples:
        return None
    lines = "".join(f"\n  {key!r} becomes {destination + key.removeprefix(source)!r}" for key in examples)
    return f"{cause}. For folders, end both prefixes with a slash. As entered:{lines}"


def _as_folder(name: str) -> str:
    return name.removesuffix("/") + "/"


def _last_name(path: str) -> str:
    """Returns the last segment, with its trailing slash if it has one."""
    return path[path.rfind("/", 0, -1) + 1 :]
