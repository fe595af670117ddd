"""Java's `.properties` files, as `java.util.Properties` reads them. Dots stay in the keys.

They look like `.env` files, but mean something else: quotes and `#` are part of a value, and backslashes
always escape. Spring Boot also lets a line of `#---` begin another document.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import javaproperties

from cluster.formats.checkout import CONFLICT
from cluster.formats.records import Entry, FormatError, Record, as_text, put, select_documents
from raftkv.client.encoding import key_bytes

HEADER = "# Java properties exported from raftkv."
_DOCUMENT_STARTS = ("#---", "!---")


def read(text: str, document: str | None) -> Iterator[Record]:
    """`text` has only `\\n` as its line ending."""
    documents: list[list[Record]] = [[]]
    line = 1
    try:
        for element in javaproperties.parse(text):
            if isinstance(element, javaproperties.KeyValue):
                documents[-1].append(put(f"line {line}", element.key, element.value))
                if element.source.startswith("<<<<<<< "):
                    raise FormatError(f"line {line} {CONFLICT}")
            elif element.source.rstrip() in _DOCUMENT_STARTS:
                documents.append([])
            line += element.source.count("\n")
    except javaproperties.InvalidUEscapeError:
        raise FormatError(
            f"line {line} has a \\u that is not followed by four hex digits; write a backslash as \\\\"
        ) from None
    for records in select_documents([records for records in documents if records], document):
        yield from records


def write(entries: Sequence[Entry]) -> str:
    """Writes only ASCII, so that the encoding doesn't matter. Raises FormatError for binary data."""
    pairs = []
    for entry in entries:
        value = as_text(entry.value)
        if value is None or as_text(key_bytes(entry.key)) is None:
            raise FormatError(f"{entry.key!r} is binary, which .properties can't hold; use another format")
        pairs.append((entry.key, value))
    return f"{HEADER}\n{javaproperties.dumps(pairs, timestamp=False)}"
