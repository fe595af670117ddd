"""Predicts whether an import fits into the quotas. Both the dry run and the real import use this check.

A *complete* import starts only if all records fit, whereas a *partial* one (`--partial`) skips those that are
rejected.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.commands.keys.import_dry_run import content_of
from cluster.formats.records import Record
from raftkv.client import ClientError
from raftkv.client.claims import is_job_key
from raftkv.client.headroom import Headroom, Size


class CapacityCheck:
    """Takes the records in the order of the file. A conditional record may change nothing, so it is counted
    only if it needs no additional space."""

    def __init__(self, headroom: Headroom) -> None:
        self._headroom = headroom
        self._sizes: dict[str, Size] = {}  # what earlier records would leave
        self._growths: list[tuple[str, Size]] = []

    def add(self, record: Record, stored: Mapping[str, Any] | None) -> None:
        """Adds a record of a complete import. `stored` is its key's item, or None if there is none."""
        old, new = self._before_and_after(record, stored)
        self._sizes[record.key] = new
        self._growths.append((record.key, new - old))

    def rejection_of(self, record: Record, stored: Mapping[str, Any] | None) -> ClientError | None:
        """Like `add`, for a partial import. Returns the error that the record would get."""
        old, new = self._before_and_after(record, stored)
        error = self._headroom.predict_error([(record.key, new - old)])
        if error is None:
            self._sizes[record.key] = new
            self._headroom.charge(record.key, new - old)
        return error

    def fits_atomically(self) -> bool:
        return self._headroom.predict_error(self._growths) is None

    def keys_to_write_first(self) -> set[str]:
        """Returns the keys whose records only free space. Raises ClientError if a batch would not fit even if
        it began with them. Call it only once, after all other methods, because it uses up the headroom."""
        growing = {key for key, growth in self._growths if growth.needs_space}
        first = {key for key, growth in self._growths if any(growth) and not is_job_key(key)} - growing
        for key, growth in sorted(self._growths, key=lambda write: write[0] not in first):
            self._headroom.charge(key, growth)
        if (error := self._headroom.shortage()) is not None:
            raise error
        return first

    def _before_and_after(self, record: Record, stored: Mapping[str, Any] | None) -> tuple[Size, Size]:
        old = Size()
        if stored is not None:
            old = Size.of(record.key, stored.get("size") or len(stored["value"]), stored["content_type"])
        old = self._sizes.get(record.key, old)
        new = size_after(record, old)
        is_conditional = any(name.startswith("if_") for name in record.operation)
        return old, old if is_conditional and (new - old).needs_space else new


def size_after(record: Record, old: Size) -> Size:
    """Returns the size of the record's key once it is written. Raises FormatError."""
    kind = record.operation.get("op", "put")
    if record.file is not None:
        return Size.of(record.key, record.file.stat().st_size, record.operation["content_type"])
    if kind in ("put", "append"):
        data, content_type = content_of(record)
        if kind == "append" and old.keys:
            return Size(old.keys, old.bytes + len(data), old.stored_bytes + len(data))
        return Size.of(record.key, len(data), content_type)
    if kind == "incr" and not old.keys:
        return Size.of(record.key, len(str(record.operation.get("by", 1))))
    return Size() if kind == "delete" else old
