"""Opens the source of an import and detects its format.

A first line that is a record means NDJSON, whatever the file is called. Otherwise the file name decides, or
else the first line. Where that leaves two formats that read differently, the user has to choose.
"""

from __future__ import annotations

import io
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec

from cluster.formats import (
    csv_file,
    directory,
    env_file,
    format_of_name,
    json_file,
    ndjson,
    properties_file,
    toml_file,
    yaml_file,
)
from cluster.formats.records import Doubt, FormatError, Record, Warn, unique
from cluster.formats.streams import check_size, complete_lines, utf8_chunks
from raftkv.system.text_files import NotText, normalize_newlines

# What a first line suggests. The first pattern that matches decides.
_FIRST_LINES = (
    (r"\[\[?\s*[A-Za-z_][^\]]*\]\]?\s*(#.*)?\Z", ["toml"]),
    (r"[{\[]|/\*", ["json"]),
    (r"""(export\s+)?([\w./-]+|"[^"]*"|'[^']*')\s*=""", ["env", "toml"]),
    (r"---|%YAML|[-?] |[^=]*:(\s|\Z)", ["yaml"]),
    (r"[^,;\t]+[,;\t]", ["csv"]),
)
# No shell variable has a dot in its name, and no dialect of .env has these escapes.
_LIKE_PROPERTIES = re.compile(r"^[ \t]*[\w-]+\.[\w.-]+[ \t]*=|\\u[0-9a-fA-F]{4}|\\[:=]", re.MULTILINE)
# A value with a quote, a comment sign or a backslash, which a reader of INI files may treat differently.
_DIFFERS_IN_INI = re.compile(r"""^[^#\n=]*=.*["';#\\]""", re.MULTILINE)
_NO_INI = "raftkv doesn't read INI files, because programs disagree about their quotes and comments"


@dataclass(frozen=True, slots=True)
class Source:
    """The records of an import. Iterating yields them in batches, and may block or raise FormatError.

    `description` says how the file is read. Only a source that is `repeatable` can be iterated twice.
    """

    batches: Callable[[], Iterable[Iterable[Record]]]
    description: str | None = None
    is_ndjson: bool = False
    repeatable: bool = True

    def __iter__(self) -> Iterator[Iterable[Record]]:
        with _as_format_errors():
            yield from self.batches()


@dataclass(frozen=True, slots=True)
class _Choices:
    """The user's `--format`, `--dialect` and `--document`."""

    format: str | None
    dialect: str | None
    document: str | None


def read(
    source: Path | BinaryIO,
    name: str,
    requested: str | None,
    warn: Warn,
    *,
    dialect: str | None = None,
    document: str | None = None,
) -> Source:
    """Opens a directory or reads a file.

    Anything but a pipe of NDJSON is checked completely before this returns, so that a bad file writes
    nothing. A pipe can't be read twice, so its errors are raised during iteration. Raises FormatError.
    """
    with _as_format_errors():
        if isinstance(source, Path):
            return _read_directory(source, warn)
        choices = _Choices(requested or ("env" if dialect else None), dialect, document)
        start = _position(source)
        opened = _read_file(source, name, choices, warn)
        if opened.repeatable or start is None:
            return opened
        for _ in chain.from_iterable(opened):  # NDJSON may exceed the memory, so it is read twice instead.
            pass

        def read_again() -> Source:
            os.lseek(source.fileno(), start, os.SEEK_SET)
            return _read_file(source, name, choices, _ignore)

        return replace(opened, batches=read_again, repeatable=True)


def _read_directory(root: Path, warn: Warn) -> Source:
    # The longest file comes first, so that nothing is written if the cluster cannot take it.
    long = sorted(
        (record for record in directory.read(root, warn) if record.file), key=_file_size, reverse=True
    )
    keys = {record.key for record in long}

    def batches() -> Iterator[list[Record]]:
        short = (record for record in directory.read(root, _ignore) if record.key not in keys)
        return ([record] for record in chain(long, short))

    return Source(batches)


def _file_size(record: Record) -> int:
    assert record.file is not None
    return record.file.stat().st_size


def _read_file(file: BinaryIO, name: str, choices: _Choices, warn: Warn) -> Source:
    """Streams the file if it has a record on each line, and otherwise reads it as one document."""
    first_line, chunks = _first_line(complete_lines(utf8_chunks(file)))
    if not first_line:
        warn("the file is empty")
        return Source(batches=list)  # no batches
    requested, suggested = choices.format, format_of_name(name)
    if suggested == "ndjson" and first_line.startswith(b"["):
        suggested = "json"
    if requested == "ndjson":
        return _stream(chunks, "raftkv", warn)
    if requested in (None, "consul", "etcd") and _is_record(first_line):
        return _stream(chunks, requested or ndjson.store_of(msgspec.json.decode(first_line)), warn)
    if requested is None and suggested == "ndjson":
        return _stream(chunks, store=None, warn=warn)
    return _read_document(chunks, first_line, suggested, choices, warn)


def _read_document(
    chunks: Iterator[bytes], first_line: bytes, suggested: str | None, choices: _Choices, warn: Warn
) -> Source:
    """Parses a whole file in memory. `suggested` is the format that its name suggests."""
    format = choices.format or (None if suggested == "ini" else suggested)
    text, encoding_remark = _text(chunks, allow_latin_1=format == "properties")
    if not format and text.startswith(env_file.HEADER):
        format = "env"
    if format:
        records = unique(_parse(text, format, choices, warn))
    else:
        format, records = _parse_unnamed(text, first_line.decode(), choices, warn)
        if suggested == "ini" and format in ("env", "toml") and _DIFFERS_IN_INI.search(text):
            warn(Doubt(f"{_NO_INI}; it is valid as {format}, which --format {format} confirms"))
    if choices.document is not None and format not in ("yaml", "properties"):
        raise FormatError("--document is only for YAML and .properties files")
    for record in records:
        if record.key != record.key.strip():
            warn(f"the key {record.key!r} begins or ends with whitespace")
    return Source(lambda: [records], _describe(format, text, records, choices) + encoding_remark)


def _stream(chunks: Iterator[bytes], store: str | None, warn: Warn) -> Source:
    """Returns a source that parses lines as they arrive. `store` is as for `ndjson.Parser`."""
    description = {"consul": "Consul's records", "etcd": "etcd's records"}.get(store or "")
    return Source(lambda: ndjson.read(chunks, store, warn), description, is_ndjson=True, repeatable=False)


def _describe(format: str, text: str, records: list[Record], choices: _Choices) -> str:
    if records and records[0].store:
        return f"{records[0].store}'s records"
    if format == "env":
        return f".env in the {choices.dialect or 'dotenv'} dialect"
    if format == "csv" and (header := csv_file.find_header(text)):
        return f"CSV separated by {header.delimiter!r}, with keys in the column {header.key_column!r}"
    return "Java's .properties" if format == "properties" else format.upper()


def _first_line(chunks: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Returns the first line that is neither blank nor a comment, and all chunks including that line."""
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


def _is_record(line: bytes) -> bool:
    try:
        return ndjson.is_record(msgspec.json.decode(line))
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return False


def _text(chunks: Iterator[bytes], *, allow_latin_1: bool) -> tuple[str, str]:
    """Returns the text, and words for its encoding if that is worth mentioning."""
    data = bytearray()
    for chunk in chunks:
        data += chunk
        check_size(len(data))
    try:
        return data.decode(), ""
    except UnicodeDecodeError as error:
        if allow_latin_1 and _looks_like_latin_1(data):  # Java falls back to it too.
            return data.decode("latin-1"), ", encoded in ISO 8859-1"
        raise NotText(data.count(b"\n", 0, error.start) + 1, "utf-8") from None


def _looks_like_latin_1(data: bytearray) -> bool:
    """Any bytes are valid ISO 8859-1, so this looks for the signs of other encodings."""
    has_windows_characters = re.search(rb"[\x80-\x9f]", data)  # They are control characters in ISO 8859-1.
    has_utf_8_characters = not data.decode(errors="ignore").isascii()
    return not has_windows_characters and not has_utf_8_characters


def _parse(text: str, format: str, choices: _Choices, warn: Warn) -> Iterator[Record]:
    match format:
        # Quoted values of CSV and .env may contain carriage returns, so these readers get the text unchanged.
        case "csv":
            return csv_file.read(text, warn)
        case "env":
            return env_file.read(text, warn, choices.dialect)
        case "properties":
            return properties_file.read(normalize_newlines(text), warn, choices.document)
        case "yaml":
            return yaml_file.read(normalize_newlines(text), warn, choices.document)
        case "toml":
            return toml_file.read(normalize_newlines(text))
    return json_file.read(normalize_newlines(text), warn, choices.format)


class _Reading(NamedTuple):
    """What a text means in one format."""

    records: list[Record]
    warnings: list[str]

    @property
    def is_doubtful(self) -> bool:
        return any(isinstance(warning, Doubt) for warning in self.warnings)

    def agrees_with(self, other: _Reading) -> bool:
        return [record.content for record in self.records] == [record.content for record in other.records]


def _parse_unnamed(text: str, first_line: str, choices: _Choices, warn: Warn) -> tuple[str, list[Record]]:
    """Returns the format and the records, if the formats that fit the text best give the same values."""
    candidates = _candidates(text, first_line)
    readings: dict[str, _Reading] = {}
    errors: list[FormatError] = []
    for format in candidates:
        warnings: list[str] = []
        try:
            readings[format] = _Reading(unique(_parse(text, format, choices, warnings.append)), warnings)
        except FormatError as error:
            errors.append(error)
    if len(errors) == len(candidates) == 1:
        if candidates == ["toml"]:  # It begins with a [section], so it is probably an INI file.
            raise FormatError(f"{errors[0]}; {_NO_INI}")
        raise errors[0]
    java = readings.pop("properties", None)  # Any text is valid in this format, so that is no evidence.
    if not readings:
        causes = "".join(f"; {error}" for error in errors)
        advice = "if it is Java's, pass --format properties" if java else "name the format with --format"
        raise FormatError(f"its format is not recognized{causes}; {advice}")
    return _choose_reading(readings, java, warn)


def _choose_reading(
    readings: dict[str, _Reading], java: _Reading | None, warn: Warn
) -> tuple[str, list[Record]]:
    """Returns the format and the records of the best reading. `java` is the reading as .properties, if any.

    Readings without a `Doubt` are preferred. If the best ones disagree, this raises FormatError. If only
    Java's differs from them, that is a warning.
    """
    best = {format: reading for format, reading in readings.items() if not reading.is_doubtful} or readings
    format, reading = next(iter(best.items()))
    options = " or ".join(f"--format {each}" for each in ([*best, "properties"] if java else best))
    ambiguity = f"it is valid in several formats, with different results; pass {options}"
    if not all(map(reading.agrees_with, best.values())):
        raise FormatError(ambiguity)
    if java and not reading.agrees_with(java):
        warn(Doubt(f"{ambiguity}. The default is {format}"))
    for warning in reading.warnings:
        warn(warning)
    return format, reading.records


def _candidates(text: str, first_line: str) -> list[str]:
    """Returns the formats that the text may be in, the most likely one first."""
    matches = (formats for pattern, formats in _FIRST_LINES if re.match(pattern, first_line))
    formats = list(next(matches, ()))
    # A CSV file may have a title above its header, and that title may look like another format.
    may_be_title = formats not in (["json"], ["csv"]) and first_line != "---"
    if may_be_title and csv_file.find_header(text):
        formats.append("csv")
    begins_with_java_comment = first_line.startswith("!")
    if begins_with_java_comment or ("env" in formats and _LIKE_PROPERTIES.search(text)):
        formats.append("properties")
    return formats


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


def _ignore(warning: str) -> None:
    pass
