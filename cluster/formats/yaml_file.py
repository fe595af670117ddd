"""YAML. Scalars are never interpreted, so `no`, `1.10` and `010` stay as they were written.

The tree is built from the parser's events, because PyYAML's loaders convert scalars, accept duplicate keys
and put no limit on aliases.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

import yaml

from cluster.formats import other_stores
from cluster.formats.json_file import read_records
from cluster.formats.nested import flatten, nest
from cluster.formats.records import (
    Entry,
    FormatError,
    Record,
    Report,
    as_text,
    decode_base64,
    select_documents,
)
from cluster.formats.value_types import Tree, Unquoted
from raftkv.client.encoding import key_bytes, key_text

# How much aliases may add to a file, where a node counts as its text plus NODE_BYTES. The limit stops a small
# file from expanding exponentially (the "billion laughs" attack).
ALIAS_BYTES_MAX = 32 << 20
NODE_BYTES = 64

_STANDARD = "tag:yaml.org,2002:"
_UNQUOTED_TAGS = {_STANDARD + name for name in ("int", "float", "bool", "null", "timestamp")}
_TAGS = {None, "!", *_UNQUOTED_TAGS, *(_STANDARD + name for name in ("str", "binary", "map", "seq"))}
_NULL = ("", "~", "null", "Null", "NULL")
_NEVER_WRAP = 1 << 30  # No line reaches this width.
_AS_PLAIN_SCALAR = (True, False)  # PyYAML's `implicit`: infer the tag as for plain text, not as for quoted
_RESOLVER: Any = yaml.resolver.Resolver()


def read(text: str, report: Report, wanted: str | None, requested: str | None) -> Iterator[Record]:
    """`wanted` is the user's `--document`: a number from 1, or "all". Empty documents don't count.
    `requested` is the user's `--format`, as for JSON."""
    documents = _parse(text)
    if wanted is None and not any(isinstance(document, dict) for document in documents):
        wanted = "all"  # Lists of records mean the same in one document as in several.
    for number, document in select_documents(list(enumerate(documents, 1)), wanted):
        if isinstance(document, dict) and requested in ("consul", "etcd"):
            raise FormatError(f"YAML document {number} is not a list of records")
        if isinstance(document, dict):
            suffix = f" in document {number}" if len(documents) > 1 else ""
            for record in flatten(document):
                yield record._replace(location=record.location + suffix)
        elif isinstance(document, list):
            if requested is None and other_stores.may_be_encoded(document):
                raise other_stores.undecided_encoding("yaml")
            yield from read_records(document, requested, report)
        else:
            raise FormatError(f"YAML document {number} is a single value, not a mapping of keys to values")


def _parse(text: str) -> list[Tree]:
    """Returns the documents that are not empty. Raises FormatError."""
    try:
        return [document for document in _Builder(text).documents() if document is not None]
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        lines = text.split("\n")
        has_tab = line <= len(lines) and re.match(r" *\t", lines[line - 1])
        hint = "; indent with spaces, not tabs" if has_tab else ""
        raise FormatError(f"line {line} is not YAML: {error.problem}{hint}") from None
    except yaml.YAMLError as error:
        raise FormatError(f"it is not YAML: {str(error).splitlines()[0]}") from None


class _Builder:
    """Builds a tree for each document. An alias shares its anchor's node, but counts with its full size,
    because each use becomes keys of its own."""

    def __init__(self, text: str) -> None:
        self._events = yaml.parse(text, getattr(yaml, "CBaseLoader", yaml.BaseLoader))
        self._anchors: dict[str, tuple[Tree, int]] = {}  # The node and its size, within one document.
        self._size = 0  # The total size of all nodes so far, with aliases expanded.
        self._alias_size = 0  # The part of `_size` that aliases have added.

    def documents(self) -> Iterator[Tree]:
        for event in self._events:
            if isinstance(event, yaml.NodeEvent):
                self._anchors.clear()
                yield self._node(event)

    def _node(self, event: Any) -> Tree:
        if isinstance(event, yaml.AliasEvent):
            return self._alias(event)
        if event.tag not in _TAGS:
            raise FormatError(
                f"{_location(event)} has the YAML tag {event.tag}, which raftkv can't interpret"
            )
        size_before = self._size
        self._size += NODE_BYTES
        node: Tree
        if isinstance(event, yaml.ScalarEvent):
            self._size += len(event.value)
            node = _scalar(event)
        elif isinstance(event, yaml.SequenceStartEvent):
            node = [self._node(child) for child in self._children()]
        else:
            node = self._mapping()
        if event.anchor:
            self._anchors[event.anchor] = node, self._size - size_before
        return node

    def _children(self) -> Iterator[Any]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _alias(self, event: Any) -> Tree:
        if event.anchor not in self._anchors:
            raise FormatError(f"{_location(event)}: the YAML alias *{event.anchor} is undefined or recursive")
        node, size = self._anchors[event.anchor]
        self._size += size
        self._alias_size += size
        if self._alias_size > ALIAS_BYTES_MAX:
            raise FormatError(
                f"{_location(event)}: YAML aliases expand to more than {ALIAS_BYTES_MAX >> 20} MiB"
            )
        return node

    def _mapping(self) -> dict[str, Tree]:
        """Explicit keys override merged ones, and earlier merged mappings override later ones."""
        own: dict[str, Tree] = {}
        merged: dict[str, Tree] = {}
        for event in self._children():
            name, value = self._node(event), self._node(next(self._events))
            if isinstance(name, Unquoted) and name == "<<":
                for element in value if isinstance(value, list) else [value]:
                    if not isinstance(element, dict):
                        raise FormatError(f"{_location(event)}: YAML's << can only merge mappings")
                    merged = element | merged
                continue
            name = _name(name, event)
            if name in own:
                raise FormatError(f"{_location(event)} has the duplicate YAML key {name!r}; remove one")
            own[name] = value
        return merged | own


def _scalar(event: Any) -> Tree:
    if event.tag == _STANDARD + "binary":
        return decode_base64(event.value, _location(event))
    # PyYAML sets `style` for quoted scalars and block scalars.
    is_plain = event.tag is None and not event.style
    if is_plain or event.tag in _UNQUOTED_TAGS:
        return None if event.value in _NULL else Unquoted(event.value)
    return str(event.value)


def _name(node: Tree, event: Any) -> str:
    if isinstance(node, bytes):
        return key_text(node)
    if isinstance(node, dict | list):
        raise FormatError(
            f"{_location(event)} has a YAML key that is not a scalar; is this a {{{{ template }}}}?"
        )
    if node is None:  # As a key, `null` or `~` is just that text. An alias has no text.
        return str(getattr(event, "value", ""))
    return str(node)


def _location(event: Any) -> str:
    return f"line {event.start_mark.line + 1}"


def write(entries: Sequence[Entry]) -> str:
    """Text is quoted, so that every YAML parser reads it as a string."""
    dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
    node = _to_node(nest(entries))
    return str(
        yaml.serialize(node, Dumper=dumper, allow_unicode=True, width=_NEVER_WRAP, explicit_start=True)
    )


def _to_node(tree: Tree) -> yaml.Node:
    if isinstance(tree, dict):
        pairs = [(_name_node(name), _to_node(child)) for name, child in tree.items()]
        return yaml.MappingNode(_STANDARD + "map", pairs, flow_style=False)
    if isinstance(tree, bytes):
        return yaml.representer.SafeRepresenter().represent_binary(tree)
    if isinstance(tree, list):
        return yaml.SequenceNode(_STANDARD + "seq", list(map(_to_node, tree)), flow_style=False)
    if tree is None or isinstance(tree, Unquoted):
        # PyYAML omits the tag and the quotes only if the tag is the one that it would infer.
        text = "null" if tree is None else str(tree)
        return yaml.ScalarNode(_RESOLVER.resolve(yaml.ScalarNode, text, _AS_PLAIN_SCALAR), text)
    return yaml.ScalarNode(_STANDARD + "str", tree, style="|" if "\n" in tree and _fits_block(tree) else '"')


def _name_node(name: str) -> yaml.Node:
    if as_text(key_bytes(name)) is None:
        return _to_node(key_bytes(name))
    return yaml.ScalarNode(_STANDARD + "str", name, style=None if name.isprintable() else '"')


def _fits_block(text: str) -> bool:
    """Whether a block can hold the text. YAML has more line breaks than the newline, and normalizes them."""
    return text.replace("\n", "").isprintable() and not text.isspace()
