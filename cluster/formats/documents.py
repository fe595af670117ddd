"""Reads a file that must be parsed as a whole, which is any format but NDJSON.

The user's `--format` decides how it is read, or else the file's name. Without either, the first line suggests
some formats, and the text is parsed in each of them. If the results differ, the user has to choose.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from cluster.formats import (
    checkout,
    csv_file,
    env_file,
    json_file,
    properties_file,
    toml_file,
    yaml_file,
)
from cluster.formats.records import Ambiguity, FormatError, Record, SuspectValue, Warn, unique
from cluster.formats.streams import check_size
from raftkv.client.encoding import bytes_of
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
class Choices:
    """The user's `--format`, `--dialect` and `--document`. None means that the user has not chosen."""

    format: str | None
    dialect: str | None
    document: str | None


class Document(NamedTuple):
    records: list[Record]
    description: str  # tells the user how the file was read


def read_document(
    chunks: Iterator[bytes], first_line: bytes, suggested: str | None, choices: Choices, warn: Warn
) -> Document:
    """`suggested` is the format that the file's name suggests. Raises FormatError or NotText."""
    format = choices.format or (None if suggested == "ini" else suggested)
    text = _decode(chunks)
    if not format and text.startswith(env_file.HEADER):
        format = "env"
    if format:
        records = unique(_parse(text, format, choices, warn))
    else:
        parsed = _detect_format(text, first_line.decode(), choices, warn)
        format, records = parsed.format, parsed.records
        if suggested == "ini" and format in ("env", "toml") and _DIFFERS_IN_INI.search(text):
            warn(Ambiguity(f"{_NO_INI}; it is valid as {format}, which --format {format} confirms"))
    if choices.document is not None and format not in ("yaml", "properties"):
        raise FormatError("--document is only for YAML and .properties files")
    for record in records:
        if record.key != record.key.strip():
            warn(f"the key {record.key!r} begins or ends with whitespace")
    if conflicts := checkout.conflicts(text.encode()):
        _warn_of_conflicts(conflicts, records, warn)
    return Document(records, _describe(format, text, records, choices))


def _warn_of_conflicts(conflicts: set[bytes], records: list[Record], warn: Warn) -> None:
    """A conflict can be valid syntax. Unless it lies within one value, any record may be part of it."""
    values = {record.key: bytes_of(record.operation.get("value", "")) for record in records}
    marked = [record for record in records if "<<<<<<<" in record.key or b"<<<<<<<" in values[record.key]]
    for record in marked:
        if record.key.startswith("<<<<<<<"):  # Unlike a value, a key is never meant to be a marker.
            raise FormatError(f"{record.location} {checkout.CONFLICT}")
        warn(SuspectValue(f"{record.location} {checkout.CONFLICT}", record.key))
    # Code blocks count too. In the file, a fence that begins a value follows its key, and is not recognized.
    contained = (checkout.conflicts(value.replace(b"```", b"")) for value in values.values())
    if marked and conflicts.difference(*contained):
        for key in values:
            warn(SuspectValue(f"{marked[0].location} {checkout.CONFLICT}", key))


def _describe(format: str, text: str, records: list[Record], choices: Choices) -> str:
    if records and records[0].store:
        return f"{records[0].store}'s records"
    if format == "env":
        return f".env in the {choices.dialect or 'dotenv'} dialect"
    if format == "csv" and (header := csv_file.find_header(text)):
        return f"CSV separated by {header.delimiter!r}, with keys in the column {header.key_column!r}"
    return "Java's .properties" if format == "properties" else format.upper()


def _decode(chunks: Iterator[bytes]) -> str:
    data = bytearray()
    for chunk in chunks:
        data += chunk
        check_size(len(data))
    if problem := checkout.placeholder_problem(data):
        raise FormatError(f"it {problem}")
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise NotText(data.count(b"\n", 0, error.start) + 1, "utf-8") from None


def _parse(text: str, format: str, choices: Choices, warn: Warn) -> Iterator[Record]:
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


class _Interpretation(NamedTuple):
    """What a text means in one format."""

    format: str
    records: list[Record]
    warnings: list[str]

    @property
    def is_ambiguous(self) -> bool:
        return any(isinstance(warning, Ambiguity) for warning in self.warnings)

    def agrees_with(self, other: _Interpretation) -> bool:
        return [record.content for record in self.records] == [record.content for record in other.records]


def _detect_format(text: str, first_line: str, choices: Choices, warn: Warn) -> _Interpretation:
    """Parses the text in each format that it may be in. Raises FormatError if none fits."""
    candidates = _candidates(text, first_line)
    by_format: dict[str, _Interpretation] = {}
    errors: list[FormatError] = []
    for format in candidates:
        warnings: list[str] = []
        try:
            by_format[format] = _Interpretation(
                format, unique(_parse(text, format, choices, warnings.append)), warnings
            )
        except FormatError as error:
            errors.append(error)
    if len(errors) == len(candidates) == 1:
        if candidates == ["toml"]:  # It begins with a [section], so it is probably an INI file.
            raise FormatError(f"{errors[0]}; {_NO_INI}")
        raise errors[0]
    java = by_format.pop("properties", None)  # Any text is valid in this format, so that is no evidence.
    if not by_format:
        causes = "".join(f"; {error}" for error in errors)
        advice = (
            "if it is a Java properties file, pass --format properties"
            if java
            else "specify the format with --format"
        )
        raise FormatError(f"its format is not recognized{causes}; {advice}")
    return _choose_interpretation(by_format, java, warn)


def _choose_interpretation(
    by_format: dict[str, _Interpretation], java: _Interpretation | None, warn: Warn
) -> _Interpretation:
    """Returns the best interpretation, and issues its warnings. `java` is the text parsed as Java
    .properties, if that was tried.

    Interpretations that cause no warning about an ambiguous value (`Ambiguity`) are preferred. If the best
    ones disagree, this raises FormatError. If only the .properties interpretation differs from them, that is
    a warning.
    """
    best = {format: parsed for format, parsed in by_format.items() if not parsed.is_ambiguous} or by_format
    format, parsed = next(iter(best.items()))
    options = " or ".join(f"--format {each}" for each in ([*best, "properties"] if java else best))
    ambiguity = f"it is valid in several formats, with different results; pass {options}"
    if not all(map(parsed.agrees_with, best.values())):
        raise FormatError(ambiguity)
    if java and not parsed.agrees_with(java):
        warn(Ambiguity(f"{ambiguity}. The default is {format}"))
    for warning in parsed.warnings:
        warn(warning)
    return parsed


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
