"""What `raftkv kv import --dry-run` shows: how each record would change its key."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

import click

from cluster.backups.comparison import Difference
from cluster.commands.output import PREVIEW_CHARACTERS, print_json_lines, print_table, value_cell
from cluster.formats.records import FILE_BYTES_MAX, FormatError, Record, as_text, decode_base64, file_digest
from raftkv.client.encoding import bytes_of, fields_of_key, fields_of_value, json_bytes, key_text
from raftkv.model import DEFAULT_CONTENT_TYPE, Item

_CONTEXT_CHARACTERS = PREVIEW_CHARACTERS // 3  # shown before the first difference


class _Value(NamedTuple):
    """A long value is represented by its digest, and `data` is empty."""

    content_type: str
    data: bytes = b""
    sha256: str | None = None

    @property
    def digest(self) -> str:
        return self.sha256 or hashlib.sha256(self.data).hexdigest()


class Change(NamedTuple):
    kind: str  # "created", "changed", "deleted", or the name of another operation, such as "incr"
    key: str
    old: _Value | None  # None if the key does not exist
    new: _Value | None  # None unless the record is a put

    @classmethod
    def of(cls, difference: Difference) -> Change:
        old, new = (None if item is None else _value_of_item(item) for item in difference)
        return cls(difference.kind, key_text(difference.key), old, new)


class DryRun:
    """Collects the effect of each record, in the order of the file.

    Operations other than put and delete are only listed by name.
    """

    def __init__(self, unchanged: int = 0) -> None:
        self.changes: list[Change] = []
        self._planned: dict[str, _Value | None] = {}  # what earlier records would leave; None is deleted
        self._unpredicted: set[str] = set()  # the keys of earlier increments and appends
        self._counts = Counter(created=0, changed=0, unchanged=unchanged)

    def add_difference(self, difference: Difference) -> None:
        self._counts[difference.kind] += 1
        self.changes.append(Change.of(difference))

    def obstacle(self, record: Record, stored: Mapping[str, Any] | None) -> str | None:
        """Says why the key's state would make the record fail. Neither the revision of an earlier record nor
        the value that another operation leaves is predicted."""
        key, kind, wanted = record.key, record.operation.get("op"), record.operation.get("if_revision")
        if key in self._unpredicted:
            return None
        old = self._planned.get(key, _stored_value(stored) if stored else None)
        if key in self._planned:
            holds = (wanted == 0) == (old is None)
        else:
            holds = wanted == (stored["mod_revision"] if stored else 0)
        if wanted is not None and not holds:
            return "the key does not have the revision that if_revision names"
        if kind in ("get", "touch") and old is None:
            return "the key does not exist"
        if kind == "incr" and old is not None and not old.data.removeprefix(b"-").isdigit():
            return "the key's value is not an integer"
        return None

    def add(self, record: Record, stored: Mapping[str, Any] | None) -> None:
        """`stored` is the key's current item, or None if it doesn't exist."""
        key = record.key
        kind = str(record.operation.get("op", "put"))
        new = None
        old = self._planned.get(key, _stored_value(stored) if stored else None)
        if kind in ("put", "delete"):
            new = _new_value(record) if kind == "put" else None
            kind = _kind_of_change(record, old, new)
        if kind == "unchanged" and stored and not stored.get("lease") and "ttl" in record.operation:
            kind = "changed"  # A permanent key would expire.
        self._counts[kind] += 1
        if kind in ("created", "changed", "deleted"):
            self._planned[key] = new
        elif kind in ("incr", "append"):
            self._unpredicted.add(key)
        if kind not in ("unchanged", "get"):
            self.changes.append(Change(kind, key, old, new))

    def show(self, *, as_json: bool) -> None:
        if as_json:
            print_json_lines(
                {"change": kind, **fields_of_key(key), "old": _fields(old), "new": _fields(new)}
                for kind, key, old, new in self.changes
            )
        elif self.changes:
            print_table(("change", "key", "old", "new"), map(_row, self.changes))
        counts = ", ".join(f"{count} {kind}" for kind, count in self._counts.items())
        click.echo(f"dry run, nothing was written: {counts}", err=True)


def _kind_of_change(record: Record, old: _Value | None, new: _Value | None) -> str:
    if new == old:
        return "unchanged"
    if old is None:
        return "created"
    if new is None:
        return "deleted"
    # If the content type was only inferred from the file, the same value with the default content type counts
    # as unchanged.
    matches = record.type_is_inferred and old == new._replace(content_type=DEFAULT_CONTENT_TYPE)
    return "unchanged" if matches else "changed"


def _stored_value(stored: Mapping[str, Any]) -> _Value:
    if "sha256" in stored:
        return _Value(stored["content_type"], sha256=stored["sha256"])
    return _value(stored["value"], stored["content_type"])


def _value_of_item(item: Item) -> _Value:
    if item.reference is not None:
        return _Value(item.content_type, sha256=item.reference.digest.hex())
    return _value(item.value, item.content_type)


def _value(data: bytes, content_type: str) -> _Value:
    if len(data) > FILE_BYTES_MAX:
        return _Value(content_type, sha256=hashlib.sha256(data).hexdigest())
    return _Value(content_type, data)


def _new_value(record: Record) -> _Value:
    """Raises FormatError."""
    if record.file is not None:
        return _Value(record.operation["content_type"], sha256=file_digest(record.file))
    return _value(*content_of(record))


def content_of(record: Record) -> tuple[bytes, str]:
    """Returns the value and the content type of a record without a `file`. Raises FormatError."""
    operation, content_type = record.operation, DEFAULT_CONTENT_TYPE
    if "value" in operation:
        data = bytes_of(operation["value"])
    elif "json" in operation:
        data, content_type = json_bytes(operation["json"]), "application/json"
    elif "base64" in operation:
        data = decode_base64(operation["base64"], f"the value in {record.location}")
    else:
        raise FormatError(f"{record.location} has no value")
    content_type = operation.get("content_type") or content_type
    if not isinstance(content_type, str):
        raise FormatError(f'{record.location} has a "content_type" that is not text')
    return data, content_type


def _fields(value: _Value | None) -> dict[str, Any] | None:
    if value is None:
        return None
    content = fields_of_value(value.data) if value.sha256 is None else {"sha256": value.sha256}
    return {**content, "content_type": value.content_type}


def _preview(value: _Value | None) -> str:
    if value is None:
        return ""
    return value_cell(value.data) if value.sha256 is None else f"<sha256 {value.sha256}>"


def _row(change: Change) -> tuple[str, ...]:
    """Shows the part of a long value where it begins to differ."""
    kind, key, old, new = change
    if old is None or new is None or old.sha256 != new.sha256:
        return kind, key, _preview(old), _preview(new)
    if old.data == new.data:
        return kind, key, f"<{old.content_type}>", f"<{new.content_type}>"
    before, after = as_text(old.data) or "", as_text(new.data) or ""
    start = _common_length(before, after) - _CONTEXT_CHARACTERS
    if start < _CONTEXT_CHARACTERS:  # The usual preview reaches the difference.
        return kind, key, value_cell(old.data), value_cell(new.data)
    return kind, key, *(value_cell(each.data, len(before[:start].encode())) for each in (old, new))


def _common_length(one: str, other: str) -> int:
    shorter = min(len(one), len(other))
    return next((at for at in range(shorter) if one[at] != other[at]), shorter)
