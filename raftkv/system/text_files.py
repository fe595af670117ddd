"""Text files as people save them: UTF-8, UTF-16 or UTF-32, with or without a byte order mark, and with any
line endings.

Windows PowerShell redirects output as UTF-16, and Notepad and Excel add a byte order mark. Every file that a
person writes for raftkv is read through this module, so that it means the same however it was saved. Code
pages such as Latin-1 are rejected rather than guessed, because a wrong guess would silently change the text.

`json.detect_encoding` chooses the codec, from the byte order mark or the zeros among the first four bytes. It
is undocumented, so tests pin its results.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from pathlib import Path

_TOKEN_ID = re.compile(r"rkv_[0-9a-z]{8,32}_(?=[\w-]{32})")
# A hashed token, a JWT, a PEM block, a backup key in hex, or a Ceph key in base64.
_CREDENTIAL = re.compile(
    r"scrypt:|eyJ[\w-]+\.[\w-]+\.|-----BEGIN|(?<![\w/])[0-9a-fA-F]{64}(?![\w/])|\bA[Qg][\w+/]{30,}="
)

# Both patterns match strings first, as group 1, so that nothing inside a string is taken for syntax.
_JSON_STRING = r'("(?:[^"\\]++|\\.)*+"?)'
_JSON_COMMENT = re.compile(_JSON_STRING + r"|(?://|#)[^\n]*|/\*.*?(?:\*/|\Z)", re.DOTALL)
_JSON_TRAILING_COMMA = re.compile(_JSON_STRING + r"|,(?=\s*[]}])", re.DOTALL)


class NotText(ValueError):
    """The bytes are not valid Unicode text. The message names the line, but never quotes the content."""

    def __init__(self, line: int, encoding: str) -> None:
        name = "-".join(encoding.upper().split("-")[:2])  # without "-sig", "-le" or "-be"
        super().__init__(f"line {line} is not valid {name}; save the file as UTF-8")


def name_of(path: Path, *, secret_bytes_min: int | None = None) -> str:
    """Returns the name of an unreadable file for an error message, unless it is a credential that was given
    in place of its file. A caller may have made the path absolute, so the working directory doesn't count.

    With `secret_bytes_min`, any text of that length can be the secret. It is then known to be a path only if
    its first component exists, as /etc does for /etc/raftkv/secret.
    """
    given = path
    with suppress(ValueError, OSError):
        given = path.relative_to(Path.cwd())
    name = str(given)
    if "\n" in name:
        return "<several lines of text>"
    if token := _TOKEN_ID.search(name):  # The ID says which token it is, and is no secret.
        return f"{token[0]}[redacted]"
    is_long = secret_bytes_min is not None and len(os.fsencode(given)) >= secret_bytes_min
    may_be_secret = is_long and not os.path.lexists(Path(*given.parts[: 2 if given.is_absolute() else 1]))
    return "[redacted]" if may_be_secret or _CREDENTIAL.search(name) else str(path)


def without_name(error: OSError) -> OSError:
    """Returns the cause to raise beside `name_of`, because the original error quotes the name."""
    return OSError(error.errno, error.strerror)


def read_text(path: Path) -> str:
    """Returns the file's text, with every line ending as `\\n`. Raises OSError or NotText."""
    return decode_text(path.read_bytes())


def decode_text(data: bytes) -> str:
    """Like `read_text`, for bytes that have been read already. Raises NotText."""
    encoding = json.detect_encoding(data)
    try:
        return normalize_newlines(data.decode(encoding))
    except UnicodeDecodeError as error:
        raise NotText(error.object.count(b"\n", 0, error.start) + 1, encoding) from None


def normalize_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")


def content_lines(text: str) -> list[tuple[int, str]]:
    """Returns the number and the stripped text of each line that is neither blank nor a `#` comment."""
    stripped = enumerate((line.strip() for line in text.split("\n")), 1)
    return [(number, line) for number, line in stripped if line and not line.startswith("#")]


def strip_comments(text: str) -> str:
    """Returns only the content lines, as for a file that holds a token or a key."""
    return "\n".join(line for _, line in content_lines(text))


def strip_json_comments(text: str) -> str:
    """Removes `//`, `#` and `/* */` comments, and trailing commas, which editors accept along with them.

    They become spaces, so that parse errors report the original positions.
    """
    for pattern in (_JSON_COMMENT, _JSON_TRAILING_COMMA):
        text = pattern.sub(_blank_unless_string, text)
    return text


def _blank_unless_string(match: re.Match[str]) -> str:
    is_string = match[1] is not None
    return match[0] if is_string else re.sub(".", " ", match[0])  # keeps the line breaks
