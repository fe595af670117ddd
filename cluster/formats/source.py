"""Opens the source of an import and detects its format.

A first line that is a record means NDJSON, whatever the file is called. Otherwise the file name decides, or
else the first line. Where that leaves two formats that read differently, the user has to choose.
"""

from __future__ import annotations

import io
import os
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import BinaryIO

import msgspec

from cluster.formats import (
    csv_file,
    directory,
    env_file,
    format_of_name,
    json_file,
    ndjson,
    toml_file,
    yaml_file,
)
from cluster.formats.records import FormatError, Record, Warn, unique
from cluster.formats.streams import check_size, complete_lines, utf8_chunks
from raftkv.system.text_files import NotText, normalize_newlines

Batches = Iterator[Iterable[Record]]

_FIRST_LINES = (
    (r"\[\[?\s*[A-Za-z_][^\]]*\]\]?\s*(#.*)?\Z", ["toml"]),
    (r"[{\[]|/\*", ["json"]),
    (r"""(export\s+)?([\w./-]+|"[^"]*"|'[^']*')\s*=""", ["env", "toml"]),
    (r"---|%YAML|[-?] |[^=]*:(\s|\Z)", ["yaml"]),
    (r"[^,;\t]+[,;\t]", ["csv"]),
)


def read(source: Path | BinaryIO, name: str, requested: str | None, warn: Warn) -> Batches:
    """Returns the records of a directory or an open file, in batches. Reading a batch may block.

    Anything but a pipe of NDJSON is checked completely before this returns, so that a bad file writes
    nothing. A pipe can't be read twice, so its errors are raised during iteration. Raises FormatError.
    """
    with _explained():
        if isinstance(source, Path):
            # The longest file comes first, so that nothing is written if the cluster cannot take it.
            sizes = [
                (record.file.stat().st_size, record) for record in directory.read(source, warn) if record.file
            ]
            long = [record for _, record in sorted(sizes, key=lambda pair: -pair[0])]
            keys = {record.key for record in long}
            short = (record for record in directory.read(source, _ignore) if record.key not in keys)
            return _guarded([record] for record in chain(long, short))
        start = _position(source)
        batches, streamed = _read_file(source, name, requested, warn)
        if streamed and start is not None:
            for _ in chain.from_iterable(batches):
                pass
            os.lseek(source.fileno(), start, os.SEEK_SET)
            batches, _ = _read_file(source, name, requested, _ignore)
        return _guarded(batches)


def _read_file(file: BinaryIO, name: str, requested: str | None, warn: Warn) -> tuple[Batches, bool]:
    """Returns the batches, and whether they are parsed only as they are consumed."""
    first_line, chunks = _first_line(complete_lines(utf8_chunks(file)))
    if not first_line:
        warn("the file is empty")
        return iter(()), False
    named = format_of_name(name)
    if named == "ndjson" and first_line.startswith(b"["):
        named = "json"
    if requested == "ndjson":
        return ndjson.read(chunks, "raftkv", warn), True
    if requested in (None, "consul", "etcd") and _is_record(first_line):
        return ndjson.read(chunks, requested, warn), True
    if requested is None and named == "ndjson":
        return ndjson.read(chunks, None, warn), True
    text = _text(chunks)
    if known := requested or named or ("env" if text.startswith(env_file.HEADER) else None):
        records = unique(_parse(text, known, requested, warn))
    else:
        records = _parse_unnamed(text, first_line.decode(), warn)
    for record in records:
        if record.key != record.key.strip():
            warn(f"the key {record.key!r} begins or ends with whitespace")
    return iter([records]), False


def _first_line(chunks: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Returns the first line that is neither blank nor a comment, and all chunks including that line."""
    seen: list[bytes] = []
    size = 0
    for chunk in chunks:
        seen.append(chunk)
        check_size(size := size + len(chunk))
        if line := next(filter(None, map(ndjson.content, chunk.strip().splitlines())), None):
            return line, chain(seen, chunks)
    return b"", iter(seen)


def _is_record(line: bytes) -> bool:
    try:
        return ndjson.is_record(msgspec.json.decode(line))
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return False


def _text(chunks: Iterator[bytes]) -> str:
    data = bytearray()
    for chunk in chunks:
        data += chunk
        check_size(len(data))
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise NotText(data.count(b"\n", 0, error.start) + 1, "utf-8") from None


def _parse(text: str, format: str, requested: str | None, warn: Warn) -> Iterator[Record]:
    match format:
        # Quoted values of CSV and .env may contain carriage returns, so these readers get the text unchanged.
        case "csv":
            return csv_file.read(text, warn)
        case "env":
            return env_file.read(text, warn)
        case "yaml":
            return yaml_file.read(normalize_newlines(text), warn)
        case "toml":
            return toml_file.read(normalize_newlines(text))
    return json_file.read(normalize_newlines(text), warn, requested)


def _parse_unnamed(text: str, first_line: str, warn: Warn) -> list[Record]:
    candidates = next((formats for pattern, formats in _FIRST_LINES if re.match(pattern, first_line)), [])
    if candidates not in (["json"], ["csv"]) and first_line != "---" and csv_file.find_header(text):
        candidates = [*candidates, "csv"]
    results: dict[str, tuple[list[Record], list[str]]] = {}
    errors: list[FormatError] = []
    for format in candidates:
        warnings: list[str] = []
        try:
            results[format] = unique(_parse(text, format, None, warnings.append)), warnings
        except FormatError as error:
            errors.append(error)
    if len(errors) == len(candidates) == 1:
        raise errors[0]
    if not results:
        causes = "".join(f"; {error}" for error in errors)
        raise FormatError(f"its format is not recognized{causes}; name the format with --format")
    (records, warnings), *others = results.values()
    operations = [record.operation for record in records]
    if any([record.operation for record in other] != operations for other, _ in others):
        options = " or ".join(f"--format {format}" for format in results)
        raise FormatError(f"it is valid in several formats, with different results; pass {options}")
    for warning in warnings:
        warn(warning)
    return records


def _position(file: BinaryIO) -> int | None:
    """Returns the offset in a regular file, and None for anything that can't be read twice."""
    try:
        descriptor = file.fileno()
    except io.UnsupportedOperation:
        return None
    return os.lseek(descriptor, 0, os.SEEK_CUR) if stat.S_ISREG(os.fstat(descriptor).st_mode) else None


def _guarded(batches: Iterable[Iterable[Record]]) -> Batches:
    with _explained():
        yield from batches


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except NotText as error:
        raise FormatError(str(error)) from None
    except RecursionError:
        raise FormatError("it is nested too deeply") from None
    except OSError as error:
        raise FormatError(f"cannot read {error.filename or 'it'}: {error.strerror}") from None


def _ignore(warning: str) -> None:
    pass
