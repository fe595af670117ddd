"""The prefixes that a command covers if it is given none: all that its token may read."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def own_prefixes(token: Mapping[str, Any]) -> list[str]:
    """Returns the outermost prefixes that the result of `Client.own_token` may read, in order."""
    grants = [each for each in token["grants"] if each["role"] in ("read", "admin") and "prefix" in each]
    outermost: list[str] = []
    for prefix in sorted(grant["prefix"] for grant in grants):
        if not outermost or not prefix.startswith(outermost[-1]):
            outermost.append(prefix)
    return outermost
