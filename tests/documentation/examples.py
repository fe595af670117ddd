"""Extracts the examples from the documentation and runs them verbatim.

All ```sh blocks run in one bash, command by command. Each ```python block runs as a separate program. A
command's expected output follows it as a comment, so the example can be copied as it is:

    raftkv kv get hello                       # world
    raftkv kv list                            # or below, if it is longer than a line
    # key    revision  …

`…` matches anything within a line, and on its own line matches any number of lines. A comment that does not
directly follow a command is an ordinary comment. In a program, each comment after a `print` is a line of
expected output. A block with `title="NAME"` is saved under that name for the commands that follow. Parsing is
pure, and `Shell` does the I/O.
"""

from __future__ import annotations

import os
import re
import secrets
import select
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

_BLOCK = re.compile(r'^```(\w*)(?: title="(?P<file>[^"]+)")?\n(?P<text>.*?)^```$', re.MULTILINE | re.DOTALL)
_TRAILING_COMMENT = re.compile(r"^(.*?\S)(?: {2,}|\t+)# ?(.*)$")
_PRINTED = re.compile(r"^\s*print\(.*?\)  # (.*)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Example:
    """A command or a program. `printed` is its expected output, or None if the page gives none."""

    line: int
    text: str
    printed: str | None
    program: bool = False


def examples(markdown: str) -> Iterator[Example]:
    """Yields the examples in page order."""
    for block in _BLOCK.finditer(markdown):
        line = markdown[: block.start("text")].count("\n") + 1
        if block["file"]:
            yield Example(line, f"printf %s {shlex.quote(block['text'])} > {block['file']}", None)
        elif block[1] == "sh":
            yield from _commands(block["text"], line)
        elif block[1] == "python":
            lines = _PRINTED.findall(block["text"])
            yield Example(line, block["text"], "\n".join(lines) if lines else None, program=True)


def sections(markdown: str) -> dict[str, str]:
    """Returns the text below each `##` heading, by title. Empty lines in front keep the line numbers."""
    found = re.finditer(r"^## ([^\n]*)\n.*?(?=^## |\Z)", markdown, re.MULTILINE | re.DOTALL)
    return {match[1]: "\n" * markdown.count("\n", 0, match.start()) + match[0] for match in found}


def _commands(block: str, first_line: int) -> Iterator[Example]:
    """A command continues while a quote is open or a line ends in a backslash. Its output follows it."""
    lines = block.splitlines()
    index = 0
    while index < len(lines):
        if not lines[index].strip() or lines[index].startswith("#"):
            index += 1
            continue
        start, text, comment = index, "", None
        while True:
            match = _TRAILING_COMMENT.match(lines[index])
            if match is not None and _is_complete(text + match[1]):
                text, comment = text + match[1], match[2]
            else:
                text += lines[index]
            index += 1
            if _is_complete(text) or index == len(lines):
                break
            text += "\n"
        printed = [] if comment is None else [comment]
        while index < len(lines) and lines[index].startswith("#"):
            printed.append(lines[index].removeprefix("#").removeprefix(" "))
            index += 1
        yield Example(first_line + start, text, "\n".join(printed) if printed else None)


def _is_complete(text: str) -> bool:
    if text.endswith("\\"):
        return False
    try:
        shlex.split(text, comments=True)
    except ValueError:
        return False
    return True


def output_matches(expected: str, output: str) -> bool:
    """Returns whether the output matches the page, ignoring the width of whitespace."""
    pattern = ""
    for line in expected.strip().splitlines():
        if line.strip() == "…":
            pattern += r"(?:[^\n]*\n)*?"
        else:
            pattern += "[^\n]*".join(_line_pattern(part) for part in line.rstrip().split("…")) + "\n"
    lines = [line.rstrip() for line in output.strip().splitlines()]
    return re.fullmatch(pattern, "".join(line + "\n" for line in lines)) is not None


def _line_pattern(text: str) -> str:
    """Matches any whitespace, because piped tables use tabs while the page shows them aligned."""
    return r"[ \t]+".join(re.escape(word) for word in re.split(r"[ \t]+", text))


class Failed(Exception):
    """An example did not behave as documented."""


class Shell:
    """A bash process that keeps its directory and variables between commands."""

    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        self._marker = secrets.token_hex(8)
        self._errors = directory / f".{self._marker}"
        self._process = subprocess.Popen(
            ["bash", "--noprofile", "--norc"],
            cwd=directory,
            env={**os.environ, **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )

    def __enter__(self) -> Shell:
        return self

    def __exit__(self, *_: object) -> None:
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()
        self._errors.unlink(missing_ok=True)

    def run(self, command: str, timeout_s: float = 60) -> tuple[int, str, str]:
        """Returns (exit code, stdout, stderr). Raises Failed on a timeout."""
        assert self._process.stdin is not None
        self._process.stdin.write(
            f"eval {shlex.quote(command)} </dev/null 2>{shlex.quote(str(self._errors))}\n"
            f"printf '\\n{self._marker} %d\\n' $?\n".encode()
        )
        self._process.stdin.flush()
        raw = self._read_to_marker(command, time.monotonic() + timeout_s)
        output, _, code = raw.rpartition(f"\n{self._marker} ")
        return int(code), output, self._errors.read_text(errors="replace")

    def check(self, example: Example, timeout_s: float = 60) -> str:
        """Runs an example and returns its output. Raises Failed if it fails or the output differs."""
        code, output, errors = self.run(example.text, timeout_s)
        location = f"line {example.line}: {example.text}"
        if code != 0:
            raise Failed(f"{location}\nexit code {code}\n{output}\n{errors}")
        if example.printed is not None and not output_matches(example.printed, output):
            raise Failed(f"{location}\nshould print\n{example.printed}\nand printed\n{output}\n{errors}")
        return output

    def _read_to_marker(self, command: str, deadline: float) -> str:
        assert self._process.stdout is not None
        output = b""
        end = re.compile(rf"\n{self._marker} \d+\n$".encode())
        while not end.search(output):
            ready, _, _ = select.select([self._process.stdout], [], [], max(0, deadline - time.monotonic()))
            chunk = os.read(self._process.stdout.fileno(), 1 << 16) if ready else b""
            if not chunk:
                reason = "the shell ended" if ready else "it did not end in time"
                raise Failed(f"{command}\n{reason}\n{output.decode(errors='replace')}")
            output += chunk
        return output.decode(errors="replace")
