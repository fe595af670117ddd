"""`.env` files. An export can be sourced by a POSIX shell, which then expands and executes nothing.

A key that is not a valid variable name is converted, and a comment keeps the original for a later import:

    # raftkv key: "db/host"
    DB_HOST='db.example.org'
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator, Sequence

from dotenv.parser import parse_stream

from cluster.formats.records import Entry, FormatError, Record, Warn, as_text, put
from raftkv.system.text_files import normalize_newlines

HEADER = "# Environment variables exported from raftkv."
_KEY_COMMENT = "# raftkv key: "
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_SINGLE_QUOTED = re.compile(r"'((?:[^'\\]|\\[^'])*)'")


def read(text: str, warn: Warn) -> Iterator[Record]:
    """References such as `${HOME}` are kept as written: an import never depends on the environment."""
    if re.match(r"[^\r\n]*\r", text):  # Otherwise a carriage return is part of a value.
        text = normalize_newlines(text)
    key = None
    for binding in parse_stream(io.StringIO(text, newline="")):
        source = binding.original.string.lstrip()
        line = binding.original.line + binding.original.string.removesuffix(source).count("\n")
        if binding.error or (binding.key is not None and binding.value is None):
            raise FormatError(f"line {line} is not a .env assignment of the form NAME=value")
        if binding.key is None or binding.value is None:
            key = _original_key(source, line)
            continue
        written = source.partition("=")[2].lstrip()
        if re.search(r"(?<!\\)\$\{", written) and not written.startswith("'"):
            warn(f"line {line}: ${{…}} in the value of {binding.key} is imported as written, not expanded")
        yield put(f"line {line}", binding.key if key is None else key, _value(binding.value, written))
        key = None


def _original_key(comment: str, line: int) -> str | None:
    if not comment.startswith(_KEY_COMMENT + '"'):
        return None
    try:
        return str(json.loads(comment.removeprefix(_KEY_COMMENT)))
    except ValueError:
        raise FormatError(f"the key in line {line} is not a JSON string") from None


def _value(parsed: str, written: str) -> str:
    """Follows the shell in two cases where python-dotenv doesn't: `'\\\\'` and `"\\$"`."""
    if quoted := _SINGLE_QUOTED.match(written):
        return quoted[1]
    return re.sub(r"\\([$`])", r"\1", parsed) if written.startswith('"') else parsed


def write(entries: Sequence[Entry]) -> str:
    """Raises FormatError for a binary value, or if two keys would get the same name."""
    lines = [HEADER + "\n"]
    keys: dict[str, str] = {}
    for entry in entries:
        name, value = _variable_name(entry.key), as_text(entry.value)
        if value is None or "\0" in value:
            raise FormatError(
                f"the value of {entry.key!r} is binary, which .env can't hold; use another format"
            )
        if keys.setdefault(name, entry.key) != entry.key:
            raise FormatError(f"the keys {keys[name]!r} and {entry.key!r} would both be the variable {name}")
        if name != entry.key:
            lines.append(f"{_KEY_COMMENT}{json.dumps(entry.key)}\n")
        lines.append(f"{name}={_quote(value)}\n")
    return "".join(lines)


def _variable_name(key: str) -> str:
    if _NAME.fullmatch(key):
        return key
    name = re.sub(r"[^A-Za-z0-9_]", "_", key.lstrip("/")).upper()
    return name if _NAME.fullmatch(name) else "_" + name


def _quote(value: str) -> str:
    """Avoids the shell's `'\\''`, which dotenv libraries don't parse."""
    if "'" not in value and "\\" not in value:
        return f"'{value}'"
    return '"' + re.sub(r'([\\"$`])', r"\\\1", value) + '"'
