"""Reads a file that must be parsed as a whole, which is any format but NDJSON.

The user's `--format` decides how it is read, or else the file's name. Without either, the first line suggests
some formats, and the text is parsed in each of them. If the results differ, the user has to choose.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from cluster.formats import checkout, csv_file, env_file, json_file, properties_file, toml_file, yaml_file
from cluster.formats.records import Ambiguous, Doubt, FormatError, Record, Report, SuspectValue, unique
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
_LIKE_PROPERTIES = re.compile(r"^[ \t]*[\w-]+\.[\w.-]+[ \t]*=|\\u[0-9a-fA-F]{4}|\\[:=#!]", re.MULTILINE)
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
    chunks: Iterator[bytes], first_line: bytes, suggested: str | None, choices: Choices, report: Report
) -> Document:
    """`suggested` is the format that the file's name suggests. Raises FormatError or NotText."""
    format = choices.format or (None if suggested == "ini" else suggested)
    text = _decode(chunks)
    for name, header in (("env", env_file.HEADER), ("properties", properties_file.HEADER)):
        if not format and text.startswith(header):
            format = name
    if format in ("consul", "etcd") and first_line.startswith(b"-"):  # a list of their records
        format = "yaml"
    if format:
        records = unique(_parse(text, format, choices, report))
    else:
        format, records, doubts = _detect_format(text, first_line.decode(), choices)
        if suggested == "ini" and format in ("env", "toml") and _DIFFERS_IN_INI.search(text):
            raise Ambiguous(f"{_NO_INI}; to read it as {format}, pass --format {format}")
        for doubt in doubts:
            report(doubt)
    if choices.document is not None and format not in ("yaml", "properties"):
        raise FormatError("--document is only for YAML and .properties files")
    if conflicts := checkout.conflicts(text.encode()):
        _report_conflicts(conflicts, records, report)
    return Document(records, _describe(format, text, records, choices))


def _report_conflicts(conflicts: set[bytes], records: list[Record], report: Report) -> None:
    """A conflict can be valid syntax. Unless it lies within one value, any record may be part of it."""
    values = {record.key: bytes_of(record.operation.get("value", "")) for record in records}
    marked = [record for record in records if "<<<<<<<" in record.key or b"<<<<<<<" in values[record.key]]
    for record in marked:
        if record.key.startswith("<<<<<<<"):  # Unlike a value, a key is never meant to be a marker.
            raise FormatError(f"{record.location} {checkout.CONFLICT}")
        report(SuspectValue(f"{record.location} {checkout.CONFLICT}", record.key))
    # Code blocks count too. In the file, a fence that begins a value follows its key, and is not recognized.
    contained = (checkout.conflicts(value.replace(b"```", b"")) for value in values.values())
    if marked and conflicts.difference(*contained):
        for key in values:
            report(SuspectValue(f"{marked[0].location} {checkout.CONFLICT}", key))


def _describe(format: str, text: str, records: list[Record], choices: Choices) -> str:
    if records and records[0].store:
        return f"{records[0].store}'s records"
    if format == "env":
        return f".env in the {choices.dialect or 'dotenv'} dialect"
    if format == "csv" and (header := csv_file.find_header(text)):
        return f"CSV separated by {header.delimiter!r}, with keys in the column {header.key_column!r}"
    return (
        "Java's .properties, where quotes are part of a value" if format == "properties" else format.upper()
    )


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


def _parse(text: str, format: str, choices: Choices, report: Report) -> Iterator[Record]:
    match format:
        # Quoted values of CSV and .env may contain carriage returns, so these readers get the text unchanged.
        case "csv":
            return csv_file.read(text, report, choices.dialect)
        case "env":
            return env_file.read(text, choices.dialect)
        case "properties":
            return properties_file.read(normalize_newlines(text), choices.document)
        case "yaml":
            return yaml_file.read(normalize_newlines(text), report, choices.document, choices.format)
        case "toml":
            return toml_file.read(normalize_newlines(text))
    return json_file.read(normalize_newlines(text), report, choices.format)


class _Interpretation(NamedTuple):
    """What a text means in one format."""

    format: str
    records: list[Record]
    doubts: list[Doubt]

    def agrees_with(self, other: _Interpretation) -> bool:
        return [record.content for record in self.records] == [record.content for record in other.records]


def _detect_format(text: str, first_line: str, choices: Choices) -> _Interpretation:
    """Parses the text in each format that it may be in. Raises FormatError unless those that fit agree."""
    candidates = _candidates(text, first_line)
    if choices.document is not None and "properties" in candidates:
        return _interpret(text, "properties", choices)
    fitting: list[_Interpretation] = []
    errors: dict[str, FormatError] = {}
    for format in candidates:
        try:
            fitting.append(_interpret(text, format, choices))
        except FormatError as error:
            errors[format] = error
    # Any text is valid as Java properties, so that alone is no evidence.
    is_recognized = any(parsed.format != "properties" for parsed in fitting)
    for format, cause in errors.items():
        # To a reader of .env, the line between two of Spring Boot's profiles is only a comment.
        if isinstance(cause, Ambiguous) and (format == "properties" or not is_recognized):
            raise cause
    if not is_recognized:
        raise _unrecognized(errors, may_be_java=bool(fitting))
    if not all(map(fitting[0].agrees_with, fitting)):
        options = " or ".join(f"--format {parsed.format}" for parsed in fitting)
        raise Ambiguous(f"it is valid in several formats, with different results; pass {options}")
    return fitting[0]


def _interpret(text: str, format: str, choices: Choices) -> _Interpretation:
    doubts: list[Doubt] = []
    return _Interpretation(format, unique(_parse(text, format, choices, doubts.append)), doubts)


def _unrecognized(errors: dict[str, FormatError], *, may_be_java: bool) -> FormatError:
    if len(errors) == 1 and not may_be_java:
        ((format, error),) = errors.items()
        # A text that begins with a [section] is probably an INI file.
        return FormatError(f"{error}; {_NO_INI}") if format == "toml" else error
    causes = "".join(f"; {error}" for error in errors.values())
    advice = (
        "if it is a Java properties file, pass --format properties"
        if may_be_java
        else "specify the format with --format"
    )
    return FormatError(f"its format is not recognized{causes}; {advice}")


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
