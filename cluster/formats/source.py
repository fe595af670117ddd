"""Opens the source of an import: a directory, a stream of records, or a document.

Unless `--format` says otherwise, a file is NDJSON if its first line is a record, or if it is named like
NDJSON and does not begin with an array. It is parsed line by line. Other files are documents, which
`documents.py` parses in memory.
"""

from __future__ import annotations

import io
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import BinaryIO

from cluster.formats import CSV_DIALECTS, checkout, directory, format_of_name, ndjson, other_stores
from cluster.formats.documents import Choices, read_document
from cluster.formats.records import FILE_BYTES_MAX, Ambiguous, Doubt, FormatError, Record, Report
from cluster.formats.streams import CHUNK_BYTES, check_size, complete_lines, utf8_chunks
from raftkv.system.text_files import NotText

GROUP_RECORDS_MAX = 256  # as many as a batch has in flight


@dataclass(frozen=True, slots=True)
class Source:
    """The records of an import. Iterating yields them in batches, and may block or raise FormatError.

    `description` tells the user how the file is read. It is None if that needs no mention, as for a directory
    or raftkv's own NDJSON. Only a source that is `repeatable` can be iterated twice.
    """

    batches: Callable[[], Iterable[Iterable[Record]]]
    description: str | None = None
    is_ndjson: bool = False
    repeatable: bool = True

    def __iter__(self) -> Iterator[Iterable[Record]]:
        with _as_format_errors():
            yield from self.batches()


def read(
    source: Path | BinaryIO,
    name: str,
    requested: str | None,
    report: Report,
    *,
    dialect: str | None = None,
    document: str | None = None,
    once: bool = False,
) -> Source:
    """Opens a directory or reads a file.

    Anything but a pipe of NDJSON is checked completely before this returns, so that a bad file writes
    nothing. A pipe can't be read twice, so its errors are raised during iteration. With `once`, the same
    applies to a file of NDJSON, which saves a pass if the caller collects all records anyway.
    Raises FormatError.
    """
    with _as_format_errors():
        if isinstance(source, Path):
            return _read_directory(source, report)
        if dialect and not requested:
            requested = "csv" if dialect in CSV_DIALECTS else "env"
        choices = Choices(requested, dialect, document)
        start = _position(source)
        opened = _read_file(source, name, choices, report)
        if opened.repeatable or start is None or once:
            return opened
        # NDJSON may exceed the memory. So this pass only checks the file, and each later one reads it again.
        for _ in chain.from_iterable(opened):
            pass

        def read_again() -> Source:
            os.lseek(source.fileno(), start, os.SEEK_SET)
            return _read_file(source, name, choices, _ignore)

        return replace(opened, batches=read_again, repeatable=True)


def _read_directory(root: Path, report: Report) -> Source:
    # The largest file comes first, so that nothing is written if it exceeds the cluster's size limit.
    long = sorted(
        (record for record in directory.read(root, report) if record.file), key=_file_size, reverse=True
    )
    checkout.check_index(root.resolve(), directory.Manifests(root.resolve()).key_of, report)
    keys = {record.key for record in long}

    def batches() -> Iterator[list[Record]]:
        short = (record for record in directory.read(root, _ignore) if record.key not in keys)
        return _grouped(chain(long, short))

    return Source(batches)


def _grouped(records: Iterable[Record]) -> Iterator[list[Record]]:
    """The files of a group are read by one thread, and are sent and committed together."""
    group: list[Record] = []
    size = 0
    for record in records:
        group.append(record)
        size += len(record.operation["value"])
        if len(group) == GROUP_RECORDS_MAX or size >= FILE_BYTES_MAX:
            yield group
            group, size = [], 0
    yield group


def _file_size(record: Record) -> int:
    assert record.file is not None
    return record.file.stat().st_size


def _read_file(file: BinaryIO, name: str, choices: Choices, report: Report) -> Source:
    """Streams the file if it has a record on each line, and otherwise reads it as one document."""
    first_line, chunks = _first_line(complete_lines(utf8_chunks(file)))
    if not first_line:
        return Source(list, "an empty file")
    requested, suggested = choices.format, format_of_name(name)
    if suggested == "ndjson" and first_line.startswith(b"["):
        suggested = "json"
    first = ndjson.decoded(first_line)
    is_record = requested in (None, "consul", "etcd") and ndjson.is_record(first)
    if is_record or (requested or suggested) == "ndjson":
        if requested is None:
            chunks = _unless_encoded(chunks)
        store = requested or (other_stores.store_of(first) if isinstance(first, dict) else "")
        description = {"consul": "Consul's records", "etcd": "etcd's records"}.get(store)
        return Source(
            lambda: ndjson.read(chunks, requested, report), description, is_ndjson=True, repeatable=False
        )
    if requested is None and suggested != "json" and ndjson.resembles_record(first):
        raise Ambiguous(
            "its first line is either a record with an unknown field or operation, or a document; pass "
            "--format ndjson or --format json"
        )
    document = read_document(chunks, first_line, suggested, choices, report)
    return Source(lambda: [document.records], document.description)


def _unless_encoded(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Returns the chunks. Raises Ambiguous if all values in the first CHUNK_BYTES may be base64. It waits
    for more of a pipe only while that is so."""
    head = b""
    for chunk in chunks:
        head += chunk
        lines = filter(None, map(ndjson.content, head.splitlines()))
        if not other_stores.may_be_encoded(map(ndjson.decoded, lines)):
            return chain([head], chunks)
        if len(head) >= CHUNK_BYTES:
            break
    raise other_stores.undecided_encoding("ndjson")


def _first_line(chunks: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Returns the first line that is neither blank nor a comment, and all chunks including that line.

    The line is empty if the file has no such line.
    """
    seen: list[bytes] = []
    size = 0
    for chunk in chunks:
        seen.append(chunk)
        size += len(chunk)
        check_size(size)
        for line in map(ndjson.content, chunk.strip().splitlines()):
            if line:
                return line, chain(seen, chunks)
    return b"", iter(seen)


def _position(file: BinaryIO) -> int | None:
    """Returns the offset in a regular file, and None for anything that can't be read twice."""
    try:
        descriptor = file.fileno()
    except io.UnsupportedOperation:
        return None
    return os.lseek(descriptor, 0, os.SEEK_CUR) if stat.S_ISREG(os.fstat(descriptor).st_mode) else None


@contextmanager
def _as_format_errors() -> Iterator[None]:
    try:
        yield
    except NotText as error:
        raise FormatError(str(error)) from None
    except RecursionError:
        raise FormatError("it is nested too deeply") from None
    except OSError as error:
        raise FormatError(f"cannot read {error.filename or 'it'}: {error.strerror}") from None


def _ignore(doubt: Doubt) -> None:
    """For a second pass over a source, whose doubts the first pass has reported."""
