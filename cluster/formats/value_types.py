"""Keeps the types of JSON, YAML and TOML in content types, so that an export has them again.

A value is only bytes, but to the program that reads the export, `false` and `"false"` are opposites.

    in the file             value               content type
    "5432", db.example.org  the text            application/octet-stream
    5432, true, [1], {}     the same            application/json
    null                    empty               application/yaml
    no, 0644                the same            application/yaml
    [no, 0644]              ["no","0644"]       application/json; unquoted="0644 no"
    [no, "no"]              ["no","no"]         application/json; unquoted="no"; except="1"
    a.io/b: x               x                   application/octet-stream; slashes="1"

JSON can't spell `no` or `0644`, and YAML's versions disagree about their meaning, so they are given back as
they were written. `except` numbers the occurrences of those words, and has the ones that were in quotes.
`slashes` counts from the end of the key, and has the slashes that belong to a name.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from typing import TypeAlias

from cluster.formats.records import Entry, FormatError, as_text
from raftkv.client.compat import Compat
from raftkv.config.limits import LIMIT_BY_NAME
from raftkv.model import DEFAULT_CONTENT_TYPE


class Unquoted(str):
    """A scalar that had no quotes, such as a number, exactly as it was written."""

    __slots__ = ()


Tree: TypeAlias = "dict[str, Tree] | list[Tree] | str | bytes | None"

JSON, YAML = "application/json", "application/yaml"
BINARY = "$base64"  # JSON has no bytes, so they are written as {"$base64": "…"}.
LIST_DEPTH_MAX = 32  # A deeper list is exported as text, because parsers limit nesting.
CONTENT_TYPE_LENGTH_MAX = LIMIT_BY_NAME["content_type_bytes_max"].default

JSON_LITERAL = re.compile(r"true|false|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
# What YAML 1.1 or 1.2 reads as a boolean, a number or a date.
_YAML_LITERAL = re.compile(
    r"y|n|yes|no|on|off|true|false|[-+]?\.(inf|nan)|[-+]?0[xob][0-9a-f_]+"
    r"|[-+]?([0-9][0-9_]*(:[0-9]+)*(\.[0-9_]*)?|\.[0-9][0-9_]*)(e[-+]?[0-9]+)?"
    r"|[0-9]{4}-[0-9]{2}-[0-9]{2}(t[0-9:.+-]*[0-9]z?)?",
    re.IGNORECASE | re.ASCII,
)


def encode(tree: Tree, slashes: list[int]) -> tuple[str | bytes, str | None]:
    """Returns the value and the content type of a leaf: a scalar, a list or an empty mapping."""
    if Compat.UNTYPED_VALUES.enabled():
        return (compact_json(tree), JSON) if isinstance(tree, dict | list) else (tree or "", None)
    value: str | bytes
    parameters = {"slashes": [str(position) for position in slashes]}
    if isinstance(tree, dict | list):
        value, kind = compact_json(tree), JSON
        unquoted = {word for word in _scalars(tree) if _only_yaml_spells(word)}
        occurrences = enumerate(word for word in _scalars(tree) if word in unquoted)
        parameters["unquoted"] = sorted(unquoted)
        parameters["except"] = [str(at) for at, word in occurrences if not isinstance(word, Unquoted)]
    elif tree is None:
        value, kind = "", YAML
    elif isinstance(tree, Unquoted) and JSON_LITERAL.fullmatch(tree):
        value, kind = tree, JSON
    else:
        value, kind = tree, YAML if _only_yaml_spells(tree) else DEFAULT_CONTENT_TYPE
    for name, words in parameters.items():
        extended = f'{kind}; {name}="{" ".join(words)}"'
        if words and len(extended) <= CONTENT_TYPE_LENGTH_MAX:
            kind = extended
    return value, None if kind == DEFAULT_CONTENT_TYPE else kind


def decode(entry: Entry) -> Tree:
    """The inverse of `encode`. A value stays text unless an import would restore its exact bytes."""
    text, kind = as_text(entry.value), _media_type(entry)
    if text is None:
        return entry.value
    if kind == YAML and not text:
        return None
    if kind in (JSON, YAML) and JSON_LITERAL.fullmatch(text):
        return Unquoted(text)
    if kind == YAML and _YAML_LITERAL.fullmatch(text):
        return Unquoted(text)
    if kind == JSON and (text.startswith("[") or text == "{}"):
        try:
            document = json.loads(text, parse_int=Unquoted, parse_float=Unquoted)
            tree = _restore(document, _unquoting(entry), LIST_DEPTH_MAX)
        except (ValueError, RecursionError):
            return text
        if compact_json(tree) == text:
            return tree
    return text


def written_as_text(entries: Iterable[Entry], format: str) -> list[str]:
    """Returns the keys that have a type which an export in this format doesn't give them."""

    def loses_type(entry: Entry) -> bool:
        tree = decode(entry)
        if isinstance(tree, str) and not isinstance(tree, Unquoted):
            return True
        return format == "json" and any(map(_only_yaml_spells, _scalars(tree)))

    return [entry.key for entry in entries if _media_type(entry) in (JSON, YAML) and loses_type(entry)]


def _media_type(entry: Entry) -> str:
    return entry.content_type.partition(";")[0].strip().lower()


def parameter(entry: Entry, name: str) -> list[str]:
    found = re.search(f'; {name}="([^"]*)"', entry.content_type)
    return found[1].split() if found else []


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
        case Unquoted() if JSON_LITERAL.fullmatch(tree):
            return tree
    return _quote(tree)


def _quote(text: str | None) -> str:
    return json.dumps(text, ensure_ascii=False)


def _only_yaml_spells(tree: Tree) -> bool:
    return (
        isinstance(tree, Unquoted)
        and not JSON_LITERAL.fullmatch(tree)
        and bool(_YAML_LITERAL.fullmatch(tree))
    )


def _scalars(tree: Tree) -> Iterator[str]:
    if isinstance(tree, str):
        yield tree
    elif isinstance(tree, dict | list):
        for child in tree.values() if isinstance(tree, dict) else tree:
            yield from _scalars(child)


def _unquoting(entry: Entry) -> Callable[[str], str]:
    """Returns a function to call with each string of the entry's list in turn."""
    words, quoted = set(parameter(entry, "unquoted")), set(parameter(entry, "except"))
    occurrences = count()

    def unquote(text: str) -> str:
        is_word = text in words and _YAML_LITERAL.fullmatch(text)
        return Unquoted(text) if is_word and str(next(occurrences)) not in quoted else text

    return unquote


def _restore(node: object, unquote: Callable[[str], str], depth_left: int) -> Tree:
    """Converts parsed JSON. Raises ValueError if an import would not read the result back."""
    match node:
        case None:
            return None
        case bool():
            return Unquoted(json.dumps(node))
        case str():
            return unquote(node)
        case list() if depth_left:
            return [_restore(child, unquote, depth_left - 1) for child in node]
        case dict() if depth_left and node.keys() != {BINARY}:
            return {name: _restore(child, unquote, depth_left - 1) for name, child in node.items()}
    raise ValueError(node)
