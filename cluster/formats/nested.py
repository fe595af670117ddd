"""Converts between keys and the trees of JSON, YAML and TOML.

    db:                     db/host  = db.example.org
      host: db.example.org  db/ports = [5432,5433]
      ports: [5432, 5433]

Names are joined with slashes. A list is one JSON value rather than a key for each item, because importing a
shorter list would otherwise leave the old tail behind. Null is an empty value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import TypeAlias

from cluster.formats.records import Entry, FormatError, Record, as_text, put
from raftkv.config.limits import LIMIT_BY_NAME


class Unquoted(str):
    """A scalar that had no quotes, such as a number, exactly as it was written."""

    __slots__ = ()


Tree: TypeAlias = "dict[str, Tree] | list[Tree] | str | bytes | None"

# Checking this early stops a long name from being copied into many keys.
KEY_LENGTH_MAX = LIMIT_BY_NAME["key_bytes_max"].maximum
DEPTH_MAX = 16  # Deeper keys keep their remaining slashes, because parsers limit nesting.
BINARY = "$base64"  # JSON has no bytes, so they are written as {"$base64": "…"}.

_JSON_LITERAL = re.compile(r"true|false|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")


def flatten(tree: dict[str, Tree], prefix: str = "") -> Iterator[Record]:
    for name, child in tree.items():
        key = prefix + name
        if len(key) > KEY_LENGTH_MAX:
            raise FormatError(f"the key {key[:40]!r}… is longer than {KEY_LENGTH_MAX} bytes")
        if isinstance(child, dict) and child:
            yield from flatten(child, key + "/")
        elif isinstance(child, dict | list):
            yield put(f"key {key!r}", key, compact_json(child), "application/json")
        else:
            yield put(f"key {key!r}", key, child or "")


def compact_json(tree: Tree) -> str:
    """Numbers keep their spelling. Those that JSON can't spell that way, such as 007, become strings."""
    match tree:
        case dict():
            members = (f"{_quote(name)}:{compact_json(member)}" for name, member in tree.items())
            return "{" + ",".join(members) + "}"
        case list():
            return "[" + ",".join(map(compact_json, tree)) + "]"
        case bytes():
            raise FormatError("a list contains binary data, but lists are stored as JSON")
        case Unquoted() if _JSON_LITERAL.fullmatch(tree):
            return tree
    return _quote(tree)


def _quote(text: str | None) -> str:
    return json.dumps(text, ensure_ascii=False)


def nest(entries: Iterable[Entry]) -> dict[str, Tree]:
    """The inverse of `flatten`. Values that are not UTF-8 stay bytes.

    A name can't be both a value and a folder, so `a` and `a/b` become the siblings "a" and "a/b".
    """
    root: dict[str, Tree] = {}
    for entry in sorted(entries, key=lambda entry: entry.key):
        folder = root
        name, *rest = entry.key.split("/", DEPTH_MAX)
        for segment in rest:
            child = folder.setdefault(name, {}) if name and segment not in ("", BINARY) else None
            if isinstance(child, dict):
                folder, name = child, segment
            else:
                name = f"{name}/{segment}"
        text = as_text(entry.value)
        folder[name] = entry.value if text is None else text
    return root
