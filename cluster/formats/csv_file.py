"""CSV with a header row that names a `key` and a `value` column, as spreadsheets save it.

The delimiter is the one that splits the header row. Titles above the header and empty rows are skipped.

An export has the columns of `_EXPORT_HEADER`. `encoding` is `base64` if the value is binary, and `base64-key`
if both the key and the value are encoded. A cell that a spreadsheet would evaluate or reformat (`=1+1`,
`007`, `1/2`) begins with an apostrophe. An import removes it from files with that header. If columns have
been deleted or renamed, the apostrophe may also be part of the value, and the user's `--dialect` decides.
"""

from __future__ import annotations

import base64
import csv
import io
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from textwrap import shorten

from cluster.formats.records import (
    Ambiguous,
    Doubt,
    Entry,
    FormatError,
    MaybeOmitted,
    Record,
    Report,
    as_text,
    decode_base64,
    put,
)
from cluster.formats.streams import DOCUMENT_BYTES_MAX
from raftkv.client.encoding import key_bytes, key_text

HEADER_LINES_MAX = 20  # How far down the header row may be.

_EXPORT_HEADER = ["key", "value", "content_type", "encoding"]
_LIST_HEADER = ["key", "revision", "version", "bytes", "value"]
_KEY_COLUMNS = ("key", "name", "path", "variable", "setting", "parameter")
_CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")
_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
# What a spreadsheet would not keep as text: the start of a formula, a boolean, or anything with a digit that
# could be a number, an amount, a date or a time.
_REFORMATTED = re.compile(
    rf"[-+=@'#\s＝＋－＠]|(true|false)\s*\Z|(?=\D*\d)([-+.,:/%$€£()\s\deTZ]|[ap]m|{_MONTH})*+\Z",
    re.IGNORECASE,
)
_SAFE_INTEGER = re.compile(r"0|[1-9][0-9]{0,10}")  # A spreadsheet saves these as they were written.


@dataclass(frozen=True, slots=True)
class Header:
    line: int  # It counts from 1.
    delimiter: str
    columns: list[str]  # They are in lower case, with "_" for spaces and hyphens, and may be empty.
    key_column: str
    padded: bool  # The file has a space after each delimiter.

    @property
    def width(self) -> int:
        """Spreadsheets pad rows with empty cells, so the width ends at the last column that has a name."""
        return max(number for number, name in enumerate(self.columns, 1) if name)

    @property
    def is_exported(self) -> bool:
        return set(self.columns) >= set(_EXPORT_HEADER)


def find_header(text: str) -> Header | None:
    """Returns the first line that, split at some delimiter, names both a key and a value column."""
    return next((row for row in _possible_headers(text) if row.key_column and "value" in row.columns), None)


def _possible_headers(text: str) -> Iterator[Header]:
    """Yields each of the first lines, split at each delimiter. Its `key_column` may be empty."""
    for number, line in enumerate(islice(io.StringIO(text, newline=""), HEADER_LINES_MAX), 1):
        for delimiter in ",;\t|":
            cells = line.split(delimiter)
            columns = [re.sub("[ -]", "_", cell.strip().strip('"').strip().lower()) for cell in cells]
            key_column = next((name for name in _KEY_COLUMNS if name in columns), "")
            yield Header(number, delimiter, columns, key_column, f"{delimiter} " in line)


def _explain_missing_columns(text: str) -> str:
    """Describes the first row with several cells, since a title above the header has only one cell."""
    row = next((row for row in _possible_headers(text) if sum(map(bool, row.columns)) > 1), None)
    if row is None:
        return 'the CSV file needs two columns, below a header row such as "key,value"'
    names = [name for name in row.columns if name]
    if not all(any(map(str.isalpha, name)) for name in names):
        return 'the CSV file has no header row; add one that names the columns, such as "key,value"'
    found = {'"key"': row.key_column, '"value"': "value" in names}
    missing = " or ".join(name for name, is_found in found.items() if not is_found)
    return (
        f"the CSV file has no column named {missing}: line {row.line} has {shorten(', '.join(names), 100)}; "
        "rename the columns to import, or add a row with their names above that line"
    )


def read(text: str, report: Report, dialect: str | None) -> Iterator[Record]:
    header = find_header(text)
    if header is None:
        raise FormatError(_explain_missing_columns(text))
    named = [name for name in header.columns if name]
    used = [name for name in named if name in (header.key_column, *_EXPORT_HEADER)]
    if len(set(used)) < len(used):
        raise FormatError(f"the CSV header in line {header.line} has a duplicate column")
    if named == _LIST_HEADER:
        report(
            Doubt("it is a table of `kv list`, which escapes values and omits TTLs; use `raftkv kv export`")
        )
    csv.field_size_limit(DOCUMENT_BYTES_MAX)
    _check_titles(text, header, report)
    has_guards = header.is_exported if dialect is None else dialect == "spreadsheet"
    for location, cells in _rows(text, header):
        row = dict(zip(header.columns, cells, strict=False))
        if dialect is None:
            _check_unambiguous(location, row[header.key_column], row["value"], has_guards=has_guards)
        if has_guards:
            row = {name: cell.removeprefix("'") for name, cell in row.items()}
        yield _record(location, row[header.key_column], row)


def _check_unambiguous(location: str, key: str, value: str, *, has_guards: bool) -> None:
    if not has_guards and (_looks_guarded(key) or _looks_guarded(value)):
        raise Ambiguous(
            f"{location} has a cell that begins with an apostrophe; pass --dialect spreadsheet if that only "
            "marks text, as in an export, or --dialect plain if it is part of the cell"
        )
    # An export guards leading whitespace, but not trailing whitespace.
    if key != (key.lstrip() if has_guards else key.strip()):
        raise Ambiguous(
            f"the key {key!r} in {location} begins or ends with whitespace; remove it, or pass --dialect "
            f"{'spreadsheet' if has_guards else 'plain'} to keep it"
        )


def _looks_guarded(cell: str) -> bool:
    is_quoted = re.fullmatch("'[^']*'", cell)
    return cell.startswith("'") and not is_quoted and _protect_from_spreadsheet(cell[1:]) == cell


def _check_titles(text: str, header: Header, report: Report) -> None:
    """Sorting a file moves its header down, so the rows above it may be data.

    A row that reads like prose, has no value, is wider than the header or is set off by an empty row passes
    as a title. Even then, a sync does not delete a key of that name.
    """
    lines = islice(io.StringIO(text, newline=""), header.line - 1)
    rows = list(csv.reader(lines, delimiter=header.delimiter, skipinitialspace=header.padded))
    for number, cells in enumerate(rows, 1):
        row = dict(zip(header.columns, cells, strict=False))
        key, value = row.get(header.key_column), row.get("value")
        if not key or value is None:
            continue
        problem = (
            f"row {number} ({key!r}) is above the CSV header in line {header.line}, so it is not imported; "
            "move the header to the top, or remove the row"
        )
        has_data = (value or row.get("content_type") or re.fullmatch(r"\S+/\S+", key)) and key[0] != "#"
        is_prose = " " in key or key.endswith(":") or value.startswith(" ")
        is_wider = any(map(str.strip, cells[header.width :]))
        is_set_off = not all(map(any, rows[number:]))
        is_title = not has_data or is_prose or is_wider or is_set_off
        if header.is_exported:
            key = key.removeprefix("'")
        if row.get("encoding") == "base64-key":
            key = key_text(decode_base64(key, f"the key in row {number}"))
        if is_title:
            report(MaybeOmitted(problem, key))
        else:
            report(Doubt(f"{problem}. If it is a title, add an empty line below it"))


def _rows(text: str, header: Header) -> Iterator[tuple[str, list[str]]]:
    """Yields each row's location and cells. Skips empty rows, comments and repetitions of the header."""
    lines = islice(io.StringIO(text, newline=""), header.line, None)
    reader = csv.reader(lines, delimiter=header.delimiter, skipinitialspace=header.padded, strict=True)
    key_at, value_at = header.columns.index(header.key_column), header.columns.index("value")
    width = header.width
    while True:
        location = f"line {header.line + reader.line_num + 1}"
        try:
            cells = next(reader, None)
        except csv.Error as error:
            raise FormatError(
                f"{location} is not CSV: {error}; is a quote missing, or the file truncated?"
            ) from None
        if cells is None:
            return
        names = [cell.strip().lower() for cell in cells]
        is_comment = len(cells) == 1 and names[0].startswith("#")
        if not any(names) or is_comment or names == header.columns:
            continue
        if len(cells) <= max(key_at, value_at):
            raise FormatError(f"{location} has fewer cells than the CSV header")
        if any(names[width:]):
            raise FormatError(
                f"{location} has more cells than the CSV header; quote values that contain "
                f"{header.delimiter!r}"
            )
        yield location, cells


def _record(location: str, key: str, row: dict[str, str]) -> Record:
    value: str | bytes = row["value"]
    encoding = row.get("encoding", "").lower()
    if encoding not in ("", "utf-8", "base64", "base64-key"):
        raise FormatError(f"the encoding in {location} must be empty, base64 or base64-key, not {encoding!r}")
    if encoding.startswith("base64"):
        value = decode_base64(value, f"the value in {location}")
    if encoding == "base64-key":
        key = key_text(decode_base64(key, f"the key in {location}"))
    return put(location, key, value, row.get("content_type"))


def write(entries: Sequence[Entry], delimiter: str = ",") -> str:
    """Begins with a byte order mark unless it is all ASCII. Excel needs one to recognize UTF-8."""
    output = io.StringIO(newline="")
    output.write(delimiter.join(_EXPORT_HEADER) + "\r\n")
    # Quoting every cell keeps it whole in a spreadsheet that expects another delimiter.
    writer = csv.writer(output, delimiter=delimiter, quoting=csv.QUOTE_ALL)
    writer.writerows(map(_protect_from_spreadsheet, _row(entry)) for entry in entries)
    text = output.getvalue()
    return text if text.isascii() else "\ufeff" + text


def _row(entry: Entry) -> list[str]:
    key, value = key_bytes(entry.key), entry.value
    encoding = ""
    if _is_binary(key):
        encoding = "base64-key"
        key, value = base64.b64encode(key), base64.b64encode(value)
    elif _is_binary(value):
        encoding = "base64"
        value = base64.b64encode(value)
    return [key.decode(), value.decode(), entry.content_type, encoding]


def _is_binary(data: bytes) -> bool:
    text = as_text(data)
    return text is None or _CONTROL.search(text) is not None


def _protect_from_spreadsheet(cell: str) -> str:
    return "'" + cell if _REFORMATTED.match(cell) and not _SAFE_INTEGER.fullmatch(cell) else cell
