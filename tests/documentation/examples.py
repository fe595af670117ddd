"""Extracts the examples from the documentation and runs them verbatim.

The blocks of a page mean this:

- All `sh` blocks run in one shell, command by command. They hold nothing but commands, because an interactive
  zsh, the shell of macOS, takes a comment for arguments.
- An `output` block shows what the `sh` block above it prints. It may leave out the first commands. `…`
  matches anything within a line, and on its own line matches any number of lines.
- Each `python` block runs as a separate program. A comment after a `print` is a line of expected output.
- A block with `title="NAME"` is saved under that name for the commands that follow.
- A file of `docs/examples/` that the page links to is saved under its name before the first command.
- A block below the line `<!-- not run: REASON -->` is left out.
- Blocks between the lines `<!-- For the test of this page:` and `-->`  run too, to wait as a reader would.

Parsing is pure. `linked_files` and `Shell` do the I/O.
"""

from __future__ import annotations

import os
import re
import secrets
import selectors
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from markdown_it import MarkdownIt

EXAMPLE_FILES = Path(__file__).parents[2] / "docs/examples"
_LINKED_FILE = re.compile(r"\]\((?:\.\./|docs/)?examples/([\w.-]+)\)")
_INFO = re.compile(r'(?P<language>\w*)(?: title="(?P<file>[^"]+)")?')
_HIDDEN = "<!-- For the test of this page:"
_NOT_RUN = re.compile(r"<!-- not run: (.+) -->")
_PRINTED = re.compile(r"^\s*print\(.*?\)  # (.*)$", re.MULTILINE)
# The pages show what a terminal gets, but their commands run with a pipe. test_wording.py checks both forms.
_WHEN_PIPED = {
    r"^created .+ \(revision (\S+)\)$": r"revision \1  created true",
    r"^updated .+ \(revision (\S+)\)$": r"revision \1  created false",
    r"^deleted (\S+) keys? \(revision (\S+)\)$": r"revision \2  deleted \1",
    r"(reachable +)failures tolerated$": r"\1may fail",
}

# Without job control, all commands stay in the shell's process group, and end with it. zsh would also lower
# the priority of background commands, which starves the nodes on a busy machine.
_SHELLS = {
    "bash": ["bash", "--noprofile", "--norc"],
    "zsh": ["zsh", "--no-rcs", "--interactive", "--no-monitor", "--no-bg-nice", "--no-zle", "--no-prompt-sp"],
}
# zsh is the stricter one. README's examples and those of earlier releases also run in bash.
DEFAULT_SHELL = "zsh" if shutil.which("zsh") else "bash"


@dataclass(frozen=True, slots=True)
class Block:
    """A block of code. An indented one, without a fence, has no `language`."""

    line: int
    language: str | None
    file: str | None
    text: str
    why_not_run: str | None


@dataclass(frozen=True, slots=True)
class Example:
    """A command or a program. `block` is the line at which its block begins.

    `printed` is the expected output of the block, if the page gives one and this command is the last.
    """

    line: int
    text: str
    printed: str | None
    program: bool = False
    block: int | None = None
    ends_block: bool = True


def blocks(markdown: str) -> Iterator[Block]:
    """Yields the blocks of code in page order, also those within lists."""
    mark = None
    for token in MarkdownIt().disable("inline").parse(markdown.replace(_HIDDEN, "")):
        if token.map and token.type == "code_block":
            yield Block(token.map[0] + 1, None, None, token.content, None)
        elif token.map and token.type == "fence":
            info = _INFO.match(token.info)
            assert info is not None
            yield Block(token.map[0] + 2, info["language"], info["file"], token.content, mark and mark[1])
        mark = _NOT_RUN.match(token.content.strip()) if token.type == "html_block" else None


def examples(markdown: str) -> Iterator[Example]:
    """Yields the examples in page order."""
    found = list(blocks(markdown))
    for block, following in zip(found, [*found[1:], None], strict=False):
        if block.why_not_run:
            continue
        if block.file:
            yield Example(block.line, f"printf %s {shlex.quote(block.text)} > {block.file}", None)
        elif block.language == "sh":
            *others, last = _commands(block)
            yield from (replace(other, ends_block=False) for other in others)
            if following is not None and following.language == "output":
                last = replace(last, printed=following.text.rstrip("\n"))
            yield last
        elif block.language == "python":
            lines = _PRINTED.findall(block.text)
            yield Example(block.line, block.text, "\n".join(lines) if lines else None, program=True)


def linked_files(markdown: str) -> dict[str, str]:
    """Returns the text of each file in `docs/examples/` that the page links to, by name."""
    return {name: (EXAMPLE_FILES / name).read_text() for name in _LINKED_FILE.findall(markdown)}


def saved_files(markdown: str) -> dict[str, str]:
    """Returns the text of each file that a reader of the page saves, whether it is linked or shown."""
    return linked_files(markdown) | {block.file: block.text for block in blocks(markdown) if block.file}


def sections(markdown: str) -> dict[str, str]:
    """Returns the text below each `##` heading, by title. Empty lines in front keep the line numbers."""
    found = re.finditer(r"^## ([^\n]*)\n.*?(?=^## |\Z)", markdown, re.MULTILINE | re.DOTALL)
    return {match[1]: "\n" * markdown.count("\n", 0, match.start()) + match[0] for match in found}


def _commands(block: Block) -> Iterator[Example]:
    """A command continues while a quote or a function's body is open, or a line ends in a backslash."""
    lines: list[str] = []
    for number, line in enumerate(block.text.splitlines(), block.line):
        if lines or line.strip():
            lines.append(line)
        if lines and is_complete(text := "\n".join(lines)):
            yield Example(number + 1 - len(lines), text, None, block=block.line)
            lines = []
    if lines:
        raise Failed(f"line {block.line}: the block ends within a command")


def is_complete(text: str) -> bool:
    if text.endswith("\\"):
        return False
    if text.partition("\n")[0].endswith("() {"):
        return text.endswith("\n}")
    try:
        shlex.split(text, comments=True)
    except ValueError:
        return False
    return True


def output_matches(expected: str, output: str) -> bool:
    """Returns whether the output matches the page, ignoring the width of whitespace."""
    for shown, piped in _WHEN_PIPED.items():
        expected = re.sub(shown, piped, expected, flags=re.MULTILINE)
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
    """A shell that reads commands as if they were typed, and keeps its state between them."""

    def __init__(self, directory: Path, environment: Mapping[str, str], program: str = DEFAULT_SHELL) -> None:
        self._marker = secrets.token_hex(8)
        self._block: int | None = None
        self._outputs: list[str] = []  # of that block's commands so far
        self._errors = directory / f".{self._marker}"
        self._process = subprocess.Popen(
            _SHELLS[program],
            cwd=directory,
            env={**os.environ, **environment, "PS1": "", "PS2": "", "VIRTUAL_ENV_DISABLE_PROMPT": "1"},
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
            f"{{ {command}\n}} </dev/null 2>{shlex.quote(str(self._errors))}\n"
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
        if example.block is None or example.block != self._block:
            self._block, self._outputs = example.block, []
        self._outputs.append(output.removesuffix("\n") + "\n" if output else "")
        endings = ["".join(self._outputs[first:]) for first in range(len(self._outputs))]
        if example.printed is not None and not any(output_matches(example.printed, each) for each in endings):
            raise Failed(f"{location}\nshould print\n{example.printed}\nand printed\n{endings[0]}\n{errors}")
        return output

    def _read_to_marker(self, command: str, deadline: float) -> str:
        assert self._process.stdout is not None
        output = b""
        end = re.compile(rf"\n{self._marker} \d+\n$".encode())
        while not end.search(output):
            with selectors.DefaultSelector() as selector:  # select() fails from descriptor 1024 on.
                selector.register(self._process.stdout, selectors.EVENT_READ)
                ready = selector.select(max(0, deadline - time.monotonic()))
            chunk = os.read(self._process.stdout.fileno(), 1 << 16) if ready else b""
            if not chunk:
                reason = "the shell ended" if ready else "it did not end in time"
                raise Failed(f"{command}\n{reason}\n{output.decode(errors='replace')}")
            output += chunk
        return output.decode(errors="replace")
