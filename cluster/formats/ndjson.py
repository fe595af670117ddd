"""NDJSON, raftkv's own format: one line of `POST /v1/batch` for each key.

    {"key":"db/host","value":"db.example.org","content_type":"text/plain","mod_revision":7,…}
    {"_end":true,"count":1,"revision":7,"sha256":"…"}

The end line is optional. It covers the records since the previous one, so exports can be concatenated. The
checksum is computed over UTF-8 lines that end with a newline, so re-saving the file doesn't invalidate it.

`kv export --with-end` announces its end line, so that a reader can tell a truncated export from one that
never had any: the first record has `"op":"put"` directly before `create_revision`. That field is redundant,
and every released reader accepts it. They would reject a new field, and scripts would take a header line for
a key. Any export that fails while it can still write ends with `FAILURE_LINE`.
"""

from __future__ import annotations

import codecs
import hashlib
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from cluster.formats import other_stores
from cluster.formats.records import (
    Damaged,
    FormatError,
    MissingEnd,
    NoChecksum,
    Record,
    Truncated,
    Warn,
    decode_base64,
)
from raftkv.client.encoding import fields_of_key, key_bytes, key_of, key_text
from raftkv.system.phrases import counted

END_PREFIX = b'{"_end"'
# Marks a line whose value was too large to be exported. It cannot occur inside a JSON string, where quotes
# are escaped.
LARGE_FIELD = b',"sha256":"'
# The null checksum makes released readers reject it too.
FAILURE_LINE = b'{"_end":false,"error":"the export failed","sha256":null}\n'
_METADATA_START = b',"create_revision":'
_ANNOUNCEMENT = b',"op":"put"' + _METADATA_START
_UNCHECKED_END = '{"_end":true}'
_COMMENT = (b"#", b"//")


def content(line: bytes) -> bytes:
    """Returns the line without padding, or nothing if it is blank or a comment."""
    line = line.removeprefix(codecs.BOM_UTF8).strip()  # Concatenated files have several byte order marks.
    return b"" if line.startswith(_COMMENT) else line


def is_record(document: object) -> bool:
    return isinstance(document, dict) and (
        not document.keys().isdisjoint(("key", "key_base64", "_end"))
        or other_stores.is_consul_record(document)
    )


def read(chunks: Iterable[bytes], store: str | None, warn: Warn) -> Iterator[Iterator[Record]]:
    """Yields the records of each chunk of whole lines. Each batch must be consumed before the next."""
    parser = Parser(store, warn)
    for chunk in chunks:
        yield parser.parse_lines(chunk)
    parser.finish()


class Parser:
    """Parses records and verifies end lines.

    `store` is "raftkv", "consul" or "etcd". If it is None, the first record decides for the whole file.
    """

    def __init__(self, store: str | None, warn: Warn) -> None:
        self._store = store
        self._warn = warn
        self._line = 0  # The number of the last line that was read, counted from 1.
        self._keys_with_consul_flags = 0
        # `sort` and `tac` move an edited end line above the record that announces it.
        self._has_early_end_line = False
        # These describe the records since the last end line. An end line is expected only after records
        # that come from an export, since nobody computes a checksum for a file that was written by hand.
        self._count = 0
        self._checksum = hashlib.sha256()
        self._expects_end_line = False
        self._requires_end_line = False

    def parse_lines(self, chunk: bytes) -> Iterator[Record]:
        for raw in chunk.splitlines(keepends=True):
            self._line += 1
            if line := content(raw):
                record = self.parse(line, f"line {self._line}", terminated=raw.endswith((b"\n", b"\r")))
                if record is not None:
                    yield record

    def parse(self, line: bytes, location: str, *, terminated: bool = True) -> Record | None:
        """Returns None for an end line. Raises FormatError."""
        try:
            document = msgspec.json.decode(line)
        except UnicodeDecodeError:
            raise FormatError(f"{location} is not valid UTF-8; save the file as UTF-8") from None
        except (msgspec.MsgspecError, RecursionError) as error:
            cut = "" if terminated else " and has no line ending, so the file may be truncated"
            raise FormatError(f"{location} is not JSON{cut} ({error})") from None
        if not isinstance(document, dict):
            raise FormatError(f'{location} is not an object with a "key"')
        if "_end" in document:
            self._verify(document, location)
            return None
        if "op" in document and _ANNOUNCEMENT in line:
            self._requires_end_line = True
        self._count += 1
        self._checksum.update(line + b"\n")
        self._store = self._store or store_of(document)
        if self._store == "etcd":
            return other_stores.etcd_record(document, location)
        if self._store == "consul":
            if document.get("flags") or document.get("Flags"):
                self._keys_with_consul_flags += 1
            return other_stores.consul_record(document, location)
        return self._own_record(document, location)

    def finish(self) -> None:
        """Call it at the end of the file, for the warnings that concern all of it."""
        if self._keys_with_consul_flags:
            keys = counted(self._keys_with_consul_flags, "key has", "keys have")
            self._warn(f"Consul's flags are not imported; {keys} some")
        if self._requires_end_line:
            problem = "the export is truncated or filtered: it was made with --with-end, but has no end line"
            doubt = Truncated if self._has_early_end_line else MissingEnd
            self._warn(doubt(f"{problem}; if that is intended, append the line {_UNCHECKED_END}"))
        elif self._expects_end_line:
            self._warn(
                NoChecksum("the export was made without --with-end or is truncated, so it can't be verified")
            )

    def _own_record(self, document: dict[str, Any], location: str) -> Record:
        if not isinstance(document.get("key", document.get("key_base64")), str):
            raise FormatError(f'{location} is not an object with a "key"')
        if not isinstance(document.get("value", ""), str):
            raise FormatError(f'{location} has a "value" that is not text; use "json" for a document')
        if "sha256" in document and document.keys().isdisjoint(("value", "base64", "json")):
            raise FormatError(
                f"{location} has only the digest of a large value; export such values with --format dir"
            )
        if "key_base64" in document:
            decode_base64(document["key_base64"], f"the key in {location}")
        # Only the records of an export have `mod_revision`.
        if "mod_revision" not in document:
            return Record(location, document)
        self._expects_end_line = True
        document.pop("expires_in_ms", None)  # `kv get -o json` adds it, but an imported key has no lease.
        return Record(location, document, lease=document.get("lease"))

    def _verify(self, end: dict[str, Any], location: str) -> None:
        """Checks the records since the previous end line against this one. Raises Damaged."""
        if end["_end"] is False and "error" in end:
            raise Damaged(f"{location} says that the export failed, so it is incomplete; export it again")
        count, checksum = end.get("count", self._count), self._checksum.hexdigest()
        if not isinstance(count, int):
            raise Damaged(f"the count in {location} is not a number")
        advice = f"if the export was edited on purpose, replace {location} with {_UNCHECKED_END}"
        if count > self._count:
            lines = counted(count - self._count, "line")
            raise Damaged(f"the file lacks {lines} that its end line counts; {advice}")
        if end.get("sha256", checksum) != checksum:
            raise Damaged(
                f"the checksum differs from the one in {location}, so the file is damaged; {advice}"
            )
        if "sha256" not in end and not self._requires_end_line:
            self._has_early_end_line = True
        self._count, self._checksum, self._expects_end_line = 0, hashlib.sha256(), False
        self._requires_end_line = False


def store_of(document: dict[str, Any]) -> str:
    if other_stores.is_consul_record(document):
        return "consul"
    return "etcd" if other_stores.is_etcd_record(document) else "raftkv"


def announcing_end(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Marks the first record of an export, and computes the checksum of the lines as they now are."""
    checksum = hashlib.sha256()
    for number, line in enumerate(lines):
        if line.startswith(END_PREFIX):
            line = msgspec.json.encode(msgspec.json.decode(line) | {"sha256": checksum.hexdigest()}) + b"\n"
        elif number == 0:
            line = line.replace(_METADATA_START, _ANNOUNCEMENT, 1)
        checksum.update(line)
        yield line


def strip_prefix(lines: Iterable[bytes], prefix_bytes: int) -> Iterator[bytes]:
    """Removes the start of each key from the lines of an export. `announcing_end` updates the checksum."""
    for line in lines:
        document = msgspec.json.decode(line)
        if "_end" not in document:
            key = key_text(key_bytes(key_of(document))[prefix_bytes:])
            rest = {name: value for name, value in document.items() if name not in ("key", "key_base64")}
            document = fields_of_key(key) | rest
        yield msgspec.json.encode(document) + b"\n"
