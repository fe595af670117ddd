"""Converts between keys and the trees of JSON, YAML and TOML.

    db:                     db/host  = db.example.org
      host: db.example.org  db/ports = [5432,5433]
      ports: [5432, 5433]

Names are joined with slashes. A list is one JSON value rather than a key for each item, because importing a
shorter list would otherwise leave the keys of the removed items behind. Null is an empty value.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeGuard

from cluster.formats.records import Entry, FormatError, Record, put
from cluster.formats.value_types import BINARY, Tree, decode, encode, parameter
from raftkv.config.limits import LIMIT_BY_NAME

# Checking this early stops a long name from being copied into many keys.
KEY_LENGTH_MAX = LIMIT_BY_NAME["key_bytes_max"].maximum
DEPTH_MAX = 16  # Deeper keys keep their remaining slashes, because parsers limit nesting.


def flatten(tree: dict[str, Tree], parents: tuple[str, ...] = ()) -> Iterator[Record]:
    """Yields a record for each leaf. An empty mapping is a leaf too, so that an export can reproduce it."""
    for name, child in tree.items():
        names = (*parents, name)
        key = "/".join(names)
        if len(key) > KEY_LENGTH_MAX:
            raise FormatError(f"the key {key[:40]!r}… is longer than {KEY_LENGTH_MAX} bytes")
        if _is_folder(child):
            yield from flatten(child, names)
        else:
            value, content_type = encode(
                child, _slashes_within(names) if key.count("/") > len(parents) else []
            )
            yield put(f"key {key!r}", key, value, content_type, type_is_inferred=True)


def _slashes_within(names: tuple[str, ...]) -> list[int]:
    """Returns which of the key's slashes are part of a name, instead of separating two names.

    They are numbered from the key's end, so that `--prefix` doesn't change the numbers. For example, the
    names ("a.io/b", "c") make the key a.io/b/c, and give [2].
    """
    positions: list[int] = []
    seen = 0
    for name in reversed(names):
        positions += range(seen + 1, seen + 1 + name.count("/"))
        seen += name.count("/") + 1
    return positions


def nest(entries: Iterable[Entry]) -> dict[str, Tree]:
    """The inverse of `flatten`. Values that are not UTF-8 stay bytes.

    A name can't be both a value and a folder, so `a` and `a/b` become the siblings "a" and "a/b".
    """
    root: dict[str, Tree] = {}
    for entry in sorted(entries, key=lambda entry: entry.key):
        folder = root
        name, *rest = _names(entry)
        for segment in rest:
            is_value = name in folder and not _is_folder(folder[name])
            # {"$base64": …} (BINARY) encodes bytes, so a folder with only that name would be misread.
            if is_value or not name or segment in ("", BINARY):
                name = f"{name}/{segment}"
            else:
                child = folder.setdefault(name, {})
                assert isinstance(child, dict)
                folder, name = child, segment
        folder[name] = decode(entry)
    return root


def _is_folder(tree: Tree) -> TypeGuard[dict[str, Tree]]:
    return isinstance(tree, dict) and len(tree) > 0


def _names(entry: Entry) -> list[str]:
    """Splits the key at its slashes, except those that `_slashes_within` has recorded as part of a name."""
    within = parameter(entry, "slashes")
    first, *rest = entry.key.split("/")
    names = [first]
    for passed, segment in enumerate(rest):
        slash_from_end = len(rest) - passed
        if str(slash_from_end) in within or len(names) > DEPTH_MAX:
            names[-1] += f"/{segment}"
        else:
            names.append(segment)
    return names
