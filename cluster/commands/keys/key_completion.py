"""Completes a KEY or a PREFIX in the shell, one segment at a time, as a path would be."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from typing import Final

import click

from cluster.commands.connection import client_settings
from raftkv.client import ClientError, SyncClient

WAIT_S: Final = 1.0  # The shell is frozen meanwhile.
CANDIDATES_MAX: Final = 200  # two screens
# Shells insert a candidate unquoted. Anyone may have written the key, so it must have no shell syntax.
_PLAIN: Final = re.compile(r"[\w./@%+][\w./@%+-]*")


def complete_key(ctx: click.Context, _argument: click.Parameter, typed: str) -> list[str]:
    """Offers nothing if the cluster can't be asked, since an error would garble the command line."""
    with suppress(ClientError, click.UsageError), ctx.scope(cleanup=False):
        endpoints = ctx.params.get("endpoints")
        if endpoints:
            with SyncClient(endpoints, timeout_s=WAIT_S, **client_settings()) as client:
                return candidates(client, typed)
    return []


def candidates(client: SyncClient, typed: str) -> list[str]:
    """Returns the keys and the folders that continue `typed`. If the only candidate is a folder, its contents
    are returned instead, because the shell would append a space to a single candidate."""
    deadline = time.monotonic() + WAIT_S
    found = _children(client, typed, deadline)
    while len(found) == 1 and found[0].endswith("/") and found[0] != typed:
        typed = found[0]
        found = _children(client, typed, deadline) or found
    return [name for name in found if _PLAIN.fullmatch(name)]


def _children(client: SyncClient, prefix: str, deadline: float) -> list[str]:
    """Skips what is inside each folder, so a folder of millions of keys costs one request."""
    found: dict[str, None] = {}
    start = prefix
    while len(found) < CANDIDATES_MAX and time.monotonic() < deadline:
        page = list(
            client.list(prefix, start=start or None, limit=CANDIDATES_MAX, keys_only=True, stale=True)
        )
        for item in page:
            segment, slash, _ = item.key.removeprefix(prefix).partition("/")
            found[name := prefix + segment + slash] = None
        if len(page) < CANDIDATES_MAX:
            break
        start = name[:-1] + "0" if slash else name + "\0"  # "0" is the character after "/".
    return list(found)[:CANDIDATES_MAX]
