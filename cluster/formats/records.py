"""The types that all file formats share. For `kv import`, a format's reader produces a `Record` for each
write. For `kv export`, its writer consumes an `Entry` for each key."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, TypeVar

from raftkv.client.claims import is_claim, is_delay
from raftkv.client.encoding import key_bytes, key_of
from raftkv.model import DEFAULT_CONTENT_TYPE, TTL_MS_MIN

_Document = TypeVar("_Document")

FILE_BYTES_MAX = 1 << 20  # A longer file is streamed by itself instead of being a line of the batch.

_PUT_FIELDS = {"key", "key_base64", "value", "base64", "json", "content_type"}
_EXPORTED_METADATA = {"create_revision", "mod_revision", "version"}  # An import ignores these fields.
_PLAIN_FIELDS = _PUT_FIELDS | _EXPORTED_METADATA | {"op"}


class FormatError(Exception):
    """A file is malformed or ambiguous, or a format can't represent a key."""


class Damaged(FormatError):
    """A file is truncated, or doesn't match its checksum."""


class Ambiguous(FormatError):
    """A file can be read in two ways. The message names the option that settles it."""


@dataclass(frozen=True, slots=True)
class Doubt:
    """A sign that the input is incomplete or damaged. `import_checks.py` decides whether it stops an import.

    `key` is one key, a folder with its slash, or "" for all keys.
    """

    problem: str
    key: str = ""


class Altered(Doubt):
    """An export lacks the end line that it has announced, or doesn't match it."""


class Excerpt(Doubt):
    """Keys or values are missing, and the user has accepted that for an import, but not for a sync."""


class UnknownExpiry(Doubt):
    """The key expires in the store that it comes from, but the input doesn't say when."""


class MaybeOmitted(Doubt):
    """A sign that is common in correct input, such as an empty directory. It matters only if a sync would
    delete the key."""


class SuspectValue(Doubt):
    """The key's value looks like a placeholder or a merge conflict."""


Report = Callable[[Doubt], None]


class Record(NamedTuple):
    """One write of an import."""

    location: str  # The position to show in messages, such as "line 3".
    operation: dict[str, Any]  # a line of `POST /v1/batch`
    lease: str | None = None  # The key's lease ID in the source cluster, in hexadecimal.
    file: Path | None = None  # holds the value if that is too long for a line
    store: str | None = None  # "Consul" or "etcd", if the record is theirs
    # Whether the content type in `operation` was inferred from the value, as application/json is for a
    # number, instead of being specified in the file.
    type_is_inferred: bool = False
    expires_in_ms: int | None = None  # The time that the key had left when it was exported.

    @property
    def key(self) -> str:
        return key_of(self.operation)

    @property
    def content(self) -> dict[str, Any]:
        """The operation without its content type, so that `1` and `"1"` count as the same value."""
        return {name: value for name, value in self.operation.items() if name != "content_type"}

    @property
    def is_unconditional_put(self) -> bool:
        """Whether the record only assigns a value. The lease of an exported key is just metadata."""
        fields = _PLAIN_FIELDS if self.lease is None else _PLAIN_FIELDS | {"lease"}
        return fields.issuperset(self.operation) and self.operation.get("op", "put") == "put"

    @property
    def is_temporary(self) -> bool:
        return self.lease is not None or self.expires_in_ms is not None

    @property
    def is_delay(self) -> bool:
        """Without its time, as in an export of 0.11.0, a delay is just a claim."""
        return self.expires_in_ms is not None and is_delay(self.key, self.operation.get("value"))

    @property
    def is_claim(self) -> bool:
        return is_claim(self.key, self.lease) and not self.is_delay

    @property
    def plain_put(self) -> dict[str, Any] | None:
        """The record as a transaction's put. None if it is another operation, or has a condition, a lease or
        an upload."""
        if not self.is_unconditional_put or self.file is not None or self.is_temporary:
            return None
        return {name: value for name, value in self.operation.items() if name in _PUT_FIELDS}

    def with_type_that_fits(self, bytes_max: int) -> Record:
        """Omits the parameters of an inferred content type if the cluster would reject them. They only help
        an export to restore the file's spelling."""
        content_type = self.operation.get("content_type", "")
        if not self.type_is_inferred or len(content_type) <= bytes_max:
            return self
        return self._replace(operation=self.operation | {"content_type": content_type.partition(";")[0]})

    def with_ttl(self) -> Record:
        """Makes the remaining time the put's TTL, unless it has one, and marks the line as exported."""
        if self.expires_in_ms is None:
            return self
        ttl = f"{max(self.expires_in_ms, TTL_MS_MIN)}ms"  # A node of 0.11.0 would ignore `expires_in_ms`.
        return self._replace(operation={"ttl": ttl, "mod_revision": 0} | self.operation)

    def with_key(self, key: str) -> Record:
        operation = {name: value for name, value in self.operation.items() if name != "key_base64"}
        return self._replace(operation=operation | {"key": key})


@dataclass(frozen=True, slots=True)
class Entry:
    """One key of an export. Bytes of a key that are not UTF-8 are surrogates, as in the client.

    A value that is too large for a listing is not in `value`. `copy_to` writes it into a file. Only a
    directory can hold such a value, or an expiry.
    """

    key: str
    value: bytes
    content_type: str = DEFAULT_CONTENT_TYPE
    copy_to: Callable[[BinaryIO], None] | None = None
    expires_in_ms: int | None = None


def put(
    location: str,
    key: str,
    value: str | bytes,
    content_type: str | None = None,
    *,
    type_is_inferred: bool = False,
) -> Record:
    """Returns a record that sets the key. Raises FormatError."""
    try:
        key_bytes(key)
        operation = {"key": key, "value": value.encode() if isinstance(value, str) else value}
    except UnicodeEncodeError:
        raise FormatError(f"{location} contains half of a surrogate pair") from None
    if content_type:
        operation["content_type"] = content_type
    return Record(location, operation, type_is_inferred=type_is_inferred)


def unique(records: Iterable[Record]) -> list[Record]:
    """Drops exact repetitions. Raises FormatError if a key has two different values."""
    by_key: dict[str, Record] = {}
    for record in records:
        first = by_key.setdefault(record.key, record)
        if first is not record and first.content != record.content:
            locations = (
                "" if first.location == record.location else f" ({first.location} and {record.location})"
            )
            raise FormatError(f"the key {record.key!r} has two different values{locations}; remove one")
    return list(by_key.values())


def select_documents(documents: Sequence[_Document], wanted: str | None) -> Sequence[_Document]:
    """Returns the documents of a file that `--document` asks for: a number from 1, or "all".

    There is no default, because later documents often apply only to one environment, as Spring Boot's
    profiles do.
    """
    if wanted is None and len(documents) > 1:
        raise Ambiguous(
            f"it has {len(documents)} documents; pass --document N to import one of them, or --document all "
            "to merge them"
        )
    if wanted is None or wanted == "all":
        return documents
    if int(wanted) > len(documents):
        raise FormatError(f"it has no document {wanted}, only {len(documents)}")
    return [documents[int(wanted) - 1]]


def decode_base64(text: object, location: str) -> bytes:
    """Ignores whitespace. Raises FormatError."""
    try:
        if isinstance(text, str):
            return base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        pass
    raise FormatError(f"{location} is not valid base64")


def file_digest(path: Path | str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def as_text(value: bytes) -> str | None:
    """Returns None if the value is not UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None
