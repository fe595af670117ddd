"""NDJSON, raftkv's own format: one line of `POST /v1/batch` for each key.

    {"key":"db/host","value":"db.example.org","content_type":"text/plain","mod_revision":7,…}
    {"_end":true,"count":1,"revision":7,"sha256":"…"}

An end line covers only the records of its own export, so files can be concatenated. The checksum is
computed over UTF-8 lines that end with a newline, so re-saving the file doesn't invalidate it.

An export announces its end line in its first record (`EXPORT_ANNOUNCEMENT`), so that a reader can tell a
truncated export from a file that never had one. An export that fails while it can still write ends with
`FAILURE_LINE`.
"""

from __future__ import annotations

import codecs
import hashlib
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from cluster.formats import other_stores
from cluster.formats.records import (
    Altered,
    Ambiguous,
    Damaged,
    FormatError,
    Record,
    Report,
    UnknownExpiry,
    decode_base64,
)
from raftkv.client.claims import is_delay
from raftkv.client.encoding import fields_of_key, key_bytes, key_of, key_text
from raftkv.model import EXPORT_ANNOUNCEMENT, EXPORT_METADATA
from raftkv.system.phrases import counted

END_PREFIX = b'{"_end"'
# These mark a line whose value was too large to be exported, and one of a key that expires. They cannot occur
# inside a JSON string, where quotes are escaped.
LARGE_FIELD = b',"sha256":"'
LEASE_FIELD = b',"lease":"'
# The null checksum makes released readers reject it too.
FAILURE_LINE = b'{"_end":false,"error":"the export failed","sha256":null}\n'
OPERATIONS = ("put", "get", "delete", "incr", "append", "touch")
PUT_FIELDS = {
    *("key", "key_base64", "value", "base64", "json", "content_type", "ttl", "lease", "prev", "if_revision"),
    *("idempotency_key", "idempotency_ttl", "lock", "token"),
    *("create_revision", "mod_revision", "version", "expires_in_ms"),
}
_VALUE_FIELDS = ("value", "base64", "json")
_COMMENT = (b"#", b"//")


def content(line: bytes) -> bytes:
    """Returns the line without padding, or nothing if it is blank or a comment."""
    line = line.removeprefix(codecs.BOM_UTF8).strip()  # Concatenated files have several byte order marks.
    return b"" if line.startswith(_COMMENT) else line


def decoded(line: bytes) -> object:
    """Returns None if the line is not JSON."""
    try:
        return msgspec.json.decode(line)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None


def is_record(document: object) -> bool:
    """Whether it is an end line or some store's record, rather than a document with a field named "key"."""
    if not isinstance(document, dict):
        return False
    if other_stores.is_consul_record(document):
        return "value" in document or "Value" in document
    if document.keys().isdisjoint(("key", "key_base64")):
        return isinstance(document.get("_end"), bool)
    is_put = document.keys() <= PUT_FIELDS and not document.keys().isdisjoint(_VALUE_FIELDS)
    return is_put or "mod_revision" in document or document.get("op") in OPERATIONS


def resembles_record(document: object) -> bool:
    """Whether it may be a record with a misspelt field or operation."""
    fields = document.keys() if isinstance(document, dict) else set[str]()
    return "key" in fields and not fields.isdisjoint((*_VALUE_FIELDS, "op"))


def read(chunks: Iterable[bytes], requested: str | None, report: Report) -> Iterator[Iterator[Record]]:
    """Yields the records of each chunk of whole lines. Each batch must be consumed before the next."""
    parser = Parser(requested, report)
    for chunk in chunks:
        yield parser.parse_lines(chunk)
    parser.finish()


class Parser:
    """Parses records and verifies end lines.

    `requested` is the user's `--format`. Unless that names the store that wrote the records, the first record
    decides for the whole file.
    """

    def __init__(self, requested: str | None, report: Report) -> None:
        self._requested = requested
        self._store = {"ndjson": "raftkv", "consul": "consul", "etcd": "etcd"}.get(requested or "")
        self._report = report
        self._line = 0  # The number of the last line that was read, counted from 1.
        # These describe the records since the last end line or announcement.
        self._count = 0
        self._checksum = hashlib.sha256()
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
        if "op" in document and EXPORT_ANNOUNCEMENT in line:
            self.finish()
            self._count, self._checksum, self._requires_end_line = 0, hashlib.sha256(), True
        self._count += 1
        self._checksum.update(line + b"\n")
        self._store = self._store or other_stores.store_of(document)
        if self._store == "raftkv":
            return self._own_record(document, location)
        flags = document.get("flags", document.get("Flags"))
        if self._requested != "consul" and flags not in (None, 0, "0"):
            raise Ambiguous(
                f"{location} has Consul flags, which raftkv can't store; pass --format consul to import the "
                "keys without them"
            )
        convert = other_stores.etcd_record if self._store == "etcd" else other_stores.consul_record
        record = convert(document, location)
        self._report_lease(record, "a lease or a session, but not its remaining time")
        return record

    def finish(self) -> None:
        """Call it at the end of the file, or where another export begins."""
        if self._requires_end_line:
            self._report(Altered("the export is truncated or filtered: it has no end line"))

    def _own_record(self, document: dict[str, Any], location: str) -> Record:
        if not isinstance(document.get("key", document.get("key_base64")), str):
            raise FormatError(f'{location} is not an object with a "key"')
        if not isinstance(document.get("value", ""), str):
            raise FormatError(f'{location} has a "value" that is not text; use "json" for a document')
        if "sha256" in document and document.keys().isdisjoint(_VALUE_FIELDS):
            raise FormatError(
                f"{location} has only the digest of a large value; export such values with --format dir"
            )
        if "key_base64" in document:
            decode_base64(document["key_base64"], f"the key in {location}")
        # Only the records of an export have `mod_revision`.
        if "mod_revision" not in document:
            return Record(location, document)
        # A listing has null here, or is a JSON document. Only an export of 0.11.0 or earlier has neither.
        is_listed = document.get("expires_in_ms", 0 if self._line else None) is None
        expires_in_ms = document.pop("expires_in_ms", None)
        if not isinstance(expires_in_ms, int | None):
            raise FormatError(f'{location} has an "expires_in_ms" that is not an integer')
        record = Record(location, document, lease=document.get("lease"), expires_in_ms=expires_in_ms)
        if is_listed and record.lease:
            if is_delay(record.key, document.get("value")):
                raise FormatError(f"{location} delays a job, but only `raftkv kv export` records its time")
            self._report_lease(record, "a TTL or a lease, but only `raftkv kv export` records its time")
        return record

    def _report_lease(self, record: Record, what: str) -> None:
        if record.lease and not record.is_claim:
            self._report(UnknownExpiry(f"{record.location} has {what}"))

    def _verify(self, end: dict[str, Any], location: str) -> None:
        """Checks the records since the previous end line against this one. Raises Damaged."""
        if end["_end"] is False and "error" in end:
            raise Damaged(f"{location} says that the export failed, so it is incomplete; export it again")
        count, checksum = end.get("count", self._count), self._checksum.hexdigest()
        if not isinstance(count, int):
            raise Damaged(f"the count in {location} is not a number")
        if count > self._count:
            lines = counted(count - self._count, "line")
            self._report(Altered(f"the file lacks {lines} that its end line counts"))
        elif end.get("sha256", checksum) != checksum:
            self._report(Altered(f"the checksum differs from the one in {location}: it is edited or damaged"))
        self._count, self._checksum, self._requires_end_line = 0, hashlib.sha256(), False


def sealed(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Marks the first record of an export, and completes its end line for the records as they now are."""
    checksum = hashlib.sha256()
    for number, line in enumerate(lines):
        if line.startswith(END_PREFIX):
            end = {"_end": True, "count": number} | msgspec.json.decode(line)
            line = encoded(end | {"sha256": checksum.hexdigest()})
        elif number == 0:
            line = _unannounced(line).replace(EXPORT_METADATA, EXPORT_ANNOUNCEMENT, 1)
        checksum.update(line)
        yield line


def unsealed(lines: Iterable[bytes]) -> Iterator[bytes]:
    return (_unannounced(line) for line in lines if not line.startswith(END_PREFIX))


def _unannounced(line: bytes) -> bytes:
    return line.replace(EXPORT_ANNOUNCEMENT, EXPORT_METADATA, 1)


def encoded(document: object) -> bytes:
    return msgspec.json.encode(document) + b"\n"


def strip_prefix(lines: Iterable[bytes], prefix_bytes: int) -> Iterator[bytes]:
    """Removes the start of each key from the lines of an export. `sealed` updates the checksum."""
    for line in lines:
        document = msgspec.json.decode(line)
        if "_end" not in document:
            key = key_text(key_bytes(key_of(document))[prefix_bytes:])
            rest = {name: value for name, value in document.items() if name not in ("key", "key_base64")}
            document = fields_of_key(key) | rest
        yield encoded(document)
