"""`.env` files. An export can be sourced by a POSIX shell, which then expands and executes nothing.

The format has no standard. `dotenv` is the dialect of python-dotenv and, mostly, of Compose and the shell. It
is the default. Unless the user chooses it explicitly, backticks and backslashes that may not be meant as
it reads them are rejected. `node` also quotes with backticks, and has fewer escapes. `docker` is
`docker run --env-file`, which takes the line as it is.

A key that is not a valid variable name is converted, and a comment keeps the original for a later import:

    # raftkv key: "db/host"
    DB_HOST='db.example.org'
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable, Iterator, Sequence

from dotenv.parser import parse_stream

from cluster.formats.records import Ambiguous, Entry, FormatError, Record, as_text, put
from raftkv.system.text_files import normalize_newlines

HEADER = "# Environment variables exported from raftkv."
_KEY_COMMENT = "# raftkv key: "
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_SINGLE_QUOTED = re.compile(r"'((?:[^'\\]|\\[^'])*)'")
_DOUBLE_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL)
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_ESCAPES = dict(zip("abfnrtv\\'\"$`", "\a\b\f\n\r\t\v\\'\"$`", strict=True))
# A drive, a relative path, a variable or a server, and then only what Windows allows in a path.
_WINDOWS_PATH = re.compile(r'([A-Za-z]:|\.\.?|%\w+%|\\\\[\w.-]{2,})(\\[^\\/:*?"<>|\n]+)+')
# bash, ksh or zsh evaluates what is assigned to these variables as arithmetic, even in single quotes. An
# expression can refer to other variables, and an array subscript in any of them can run a command.
_ARITHMETIC_NAME = re.compile(
    "BASHPID|COLUMNS|E?[GU]ID|ERRNO|FUNCNEST|HIST(CMD|SIZE)|JOBMAX|KEYTIMEOUT|LINENO|LINES|LISTMAX|MAILCHECK"
    "|OPTIND|S?RANDOM|SAVEHIST|SECONDS|SHLVL|TMOUT|TRY_BLOCK_(ERROR|INTERRUPT)|ZLE_RPROMPT_INDENT"
)

_BLANK_LINE = re.compile(r"[ \t]*(#.*)?(\n|\Z)")
_DOCKER_LINE = re.compile(r"[ \t]*(?P<name>[^\s=]+)=(?P<value>.*)(\n|\Z)")
# The value is either in one of three kinds of quotes, where it may span lines, or runs up to a comment.
_NODE_LINE = re.compile(
    r"[ \t]*(export[ \t]+)?(?P<name>[\w.-]+)[ \t]*=[ \t]*"
    r"""(?P<value>(?P<quote>['"`])(\\(?P=quote)|(?!(?P=quote))[\s\S])*(?P=quote)|[^#\n]*)"""
    r"[ \t]*(#.*)?(\n|\Z)"
)


def read(text: str, dialect: str | None) -> Iterator[Record]:
    """References such as `${HOME}` are kept as written: an import never depends on the environment."""
    first_line_ends_in_cr = re.match(r"[^\r\n]*\r", text)
    if first_line_ends_in_cr:  # Otherwise a carriage return is part of a value.
        text = normalize_newlines(text)
    if dialect == "node":
        return _read_assignments(text, _NODE_LINE, _node_value)
    if dialect == "docker":
        return _read_assignments(text, _DOCKER_LINE, str)
    return _read_dotenv(text, dialect_is_guessed=dialect is None)


def _read_dotenv(text: str, *, dialect_is_guessed: bool) -> Iterator[Record]:
    entries: list[Record | str | None] = []
    for binding in parse_stream(io.StringIO(text, newline="")):
        # A binding begins with the blank lines before it, and so does its line number.
        source = binding.original.string.lstrip()
        line = binding.original.line + binding.original.string.removesuffix(source).count("\n")
        if binding.error or (binding.key is not None and binding.value is None):
            raise _not_an_assignment(line)
        if binding.key is None or binding.value is None:  # a comment
            entries.append(_original_key(source, line))
            continue
        written = source.partition("=")[2].lstrip()
        value = _value(binding.value, written)
        if dialect_is_guessed and not written.startswith(_quote(value)):  # An export would write it so.
            _check_unambiguous(written, f"line {line}: the value of {binding.key}")
        entries.append(put(f"line {line}", binding.key, value))
    records = list(_with_original_keys(entries))
    if text.count(HEADER) == 1:  # Concatenated exports may have both `db/host` and a key named `DB_HOST`.
        _check_reassignments(records, {entry for entry in entries if isinstance(entry, str)})
    yield from records


def _check_reassignments(records: list[Record], commented_keys: set[str]) -> None:
    """An override that was appended to an export has no comment, so its value would miss the key."""
    by_key = {record.key: record for record in records}
    for record in records:
        other = by_key.get(_variable_name(record.key), record)
        if record.key in commented_keys and other.operation["value"] != record.operation["value"]:
            raise FormatError(
                f"{other.key} has two different values ({record.location} and {other.location}); remove one"
            )


def _with_original_keys(entries: list[Record | str | None]) -> Iterator[Record]:
    """Each entry is a variable, the key in an export's comment, or None for any other comment.

    Lines get deleted, inserted and sorted, so a comment belongs to the variable that its key converts to,
    wherever that is. Concatenated exports can repeat a name, so the closest comment above it is preferred.
    Raises FormatError if a comment could also be meant for the variable below it.
    """
    variables = {at: entry for at, entry in enumerate(entries) if isinstance(entry, Record)}
    keys = {at: entry for at, entry in enumerate(entries) if isinstance(entry, str)}
    unused: dict[str, int] = {}  # Maps variable names to the positions of their comments.
    comment_of: dict[int, int] = {}  # Maps the position of a variable to that of its comment.
    for at in [*range(len(entries)), *variables]:  # The second round finds comments below their variables.
        if at in keys:
            unused[_variable_name(keys[at])] = at
        elif at in variables and at not in comment_of and variables[at].key in unused:
            comment_of[at] = unused.pop(variables[at].key)
    used = set(comment_of.values())
    mismatched = [at for at in variables if at - 1 in keys and comment_of.get(at) != at - 1]
    are_swapped = {comment_of.get(at) for at in mismatched} == {at - 1 for at in mismatched}
    for at in mismatched:
        if are_swapped or not (at in comment_of or at - 1 in used):
            variable, key = variables[at], keys[at - 1]
            raise FormatError(
                f"{variable.location}: the comment above {variable.key} names the key {key!r}; remove the "
                f"comment, or name the variable {_variable_name(key)}"
            )
    for at, variable in variables.items():
        yield (
            put(variable.location, keys[comment_of[at]], variable.operation["value"])
            if at in comment_of
            else variable
        )


def _check_unambiguous(written: str, subject: str) -> None:
    """Raises Ambiguous if the author may have meant something else than dotenv reads. `written` still has its
    quotes. The usual case is a Windows path, whose backslashes would become control characters."""
    if written.startswith("`"):
        raise Ambiguous(
            f"{subject} begins with a backtick; pass --dialect node if that is a quote, or --dialect dotenv "
            "if it is part of the value"
        )
    quoted = _DOUBLE_QUOTED.match(written)
    if not quoted:
        return
    escapes = set(_ESCAPE.findall(quoted[1]))
    if escapes.isdisjoint("abfnrtv\\"):
        return
    # An unknown or a rare escape suggests that the author did not mean the others as escapes either.
    unknown, rare = escapes - _ESCAPES.keys(), escapes & set("abfv")
    if unknown or rare or _WINDOWS_PATH.match(quoted[1]):
        raise Ambiguous(
            f"{subject} has backslashes that may be escapes or text; use single quotes for text, or pass "
            "--dialect dotenv for escapes"
        )


def _value(parsed: str, written: str) -> str:
    """Follows the shell in two cases where python-dotenv doesn't: `'\\\\'` and `"\\$"`."""
    if quoted := _SINGLE_QUOTED.match(written):
        return quoted[1]
    if quoted := _DOUBLE_QUOTED.match(written):
        return _ESCAPE.sub(lambda escape: _ESCAPES.get(escape[1], escape[0]), quoted[1])
    return parsed


def _read_assignments(text: str, pattern: re.Pattern[str], value: Callable[[str], str]) -> Iterator[Record]:
    position, line = 0, 1
    while position < len(text):
        found = _BLANK_LINE.match(text, position) or pattern.match(text, position)
        if found is None:
            raise _not_an_assignment(line)
        if found.re is pattern:
            yield put(f"line {line}", found["name"], value(found["value"]))
        position = found.end()
        line += found[0].count("\n")


def _node_value(written: str) -> str:
    """Node's dotenv knows only the escapes for line breaks, and only in double quotes."""
    text = written.strip()
    is_quoted = len(text) >= 2 and text[0] in "'\"`" and text[0] == text[-1]
    if not is_quoted:
        return text
    quote, inside = text[0], text[1:-1]
    return inside.replace("\\n", "\n").replace("\\r", "\r") if quote == '"' else inside


def _not_an_assignment(line: int) -> FormatError:
    return FormatError(f"line {line} is not a .env assignment of the form NAME=value")


def _original_key(comment: str, line: int) -> str | None:
    if not comment.startswith(_KEY_COMMENT + '"'):
        return None
    try:
        return str(json.loads(comment.removeprefix(_KEY_COMMENT)))
    except ValueError:
        raise FormatError(f"the key in line {line} is not a JSON string") from None


def write(entries: Sequence[Entry]) -> str:
    """Raises FormatError for a binary or unsafe value, or if two keys would get the same name."""
    has_subscript = any(re.search(rb"[$`]", entry.value.partition(b"[")[2]) for entry in entries)
    lines = [HEADER + "\n"]
    keys: dict[str, str] = {}  # Maps each variable name to its key.
    for entry in entries:
        name, value = _variable_name(entry.key), as_text(entry.value)
        if value is None or "\0" in value:
            raise FormatError(
                f"the value of {entry.key!r} is binary, which .env can't hold; use another format"
            )
        if keys.setdefault(name, entry.key) != entry.key:
            raise FormatError(f"the keys {keys[name]!r} and {entry.key!r} would both be the variable {name}")
        if has_subscript and _ARITHMETIC_NAME.fullmatch(name) and not re.fullmatch("-?[0-9]*", value):
            raise FormatError(
                f"the value of {entry.key!r} is not a number, and a shell would evaluate it when it sets "
                f"{name}; rename the key"
            )
        if name != entry.key:
            lines.append(f"{_KEY_COMMENT}{json.dumps(entry.key)}\n")
        lines.append(f"{name}={_quote(value)}\n")
    return "".join(lines)


def _variable_name(key: str) -> str:
    if _NAME.fullmatch(key):
        return key
    name = re.sub(r"[^A-Za-z0-9_]", "_", key.lstrip("/")).upper()
    return name if _NAME.fullmatch(name) else "_" + name


def keys_with_escapes(entries: Sequence[Entry]) -> list[str]:
    """Returns the keys whose values only a shell reads reliably: not every reader reverses the escapes of
    `write`, and most drop a carriage return or turn it into a line feed."""
    values = {entry.key: entry.value.decode() for entry in entries}
    return [key for key, value in values.items() if "\r" in value or _quote(value)[1:-1] != value]


def _quote(value: str) -> str:
    """Prefers single quotes, because readers disagree about the escapes in double quotes.

    Even there, python-dotenv takes two backslashes for one, and a final one for an escape of the quote. Nor
    do dotenv libraries parse the shell's `'\\''`.
    """
    if "'" not in value and "\\\\" not in value and not value.endswith("\\"):
        return f"'{value}'"
    return '"' + re.sub(r'([\\"$`])', r"\\\1", value) + '"'
