"""Every shell block of the documentation means the same when it is pasted into bash or an interactive zsh."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.documentation.examples import blocks

ROOT = Path(__file__).parents[3]
PAGES = sorted(
    page
    for pattern in ("*.md", "docs/**/*.md", "helm/*/*.md", "loadtest/*.md")
    for page in ROOT.glob(pattern)
)
QUOTED = re.compile(r"""\\.|\$'(?:\\.|[^'])*'|'[^']*'|"(?:\\.|[^"])*\"""", re.DOTALL)
OUTSIDE_QUOTES = {
    r"(?<!\S)#": "zsh takes a comment for arguments, so explain it in the text",
    r"(?<!\$)\?|\[\S|[:=]\S*\*": "zsh refuses a pattern that matches no file, so quote it",
    r"(?<!\S)=\w": "zsh expands =NAME to the path of a program, so quote it",
}
OUTSIDE_SINGLE_QUOTES = {
    r"(?<!\$)![^\s=]": "an interactive shell expands ! from its history, so use single quotes",
    r"\$\w+(:[A-Za-z]|\[)": "zsh takes this for a modifier or a subscript, so write ${NAME}",
    r"\t": "a pasted tab may start a completion",
}


def faults(page: str) -> Iterator[str]:
    previous = None
    for block in blocks(page):
        if block.language in (None, "bash", "shell", "zsh", "console"):
            yield f"line {block.line}: fence commands as `sh`, and anything else in its own language"
        elif block.language == "output" and previous != "sh":
            yield f"line {block.line}: an `output` block must follow an `sh` block"
        elif block.language == "sh":
            bare = QUOTED.sub("x", block.text)
            expanded = QUOTED.sub(lambda quoted: quoted[0] if quoted[0][0] == '"' else "x", block.text)
            for text, rules in ((bare, OUTSIDE_QUOTES), (expanded, OUTSIDE_SINGLE_QUOTES)):
                yield from (
                    f"line {block.line}: {why}" for rule, why in rules.items() if re.search(rule, text)
                )
        previous = block.language


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_block_can_be_pasted(page: Path) -> None:
    assert list(faults(page.read_text())) == []


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("echo a  # a", "echo 'a  # a' b#c"),
        ("# it's a comment\necho a", 'echo "it\'s # none"'),
        ("curl http://h/kv?limit=1", "curl 'http://h/kv?limit=1'; echo $?"),
        ("curl http://h/kv/a*", "ls dist/*.whl"),
        ("pip install .[s3]", "[ -e a ] && pip install '.[s3]'"),
        ("echo =a", "echo a=b"),
        ('echo "hello!there"', "echo 'hello!there'; wait $!; ! false"),
        ('docker push "$IMAGE:latest"', 'docker push "${IMAGE}:latest" $HOST:8400'),
    ],
)
def test_what_zsh_reads_differently_is_found(wrong: str, right: str) -> None:
    assert len(list(faults(f"```sh\n{wrong}\n```"))) == 1
    assert list(faults(f"```sh\n{right}\n```")) == []


@pytest.mark.parametrize("page", ["Run:\n\n    ls\n", "```bash\nls\n```", "```output\na\n```"])
def test_a_block_that_would_escape_its_test_is_found(page: str) -> None:
    assert len(list(faults(page))) == 1


def test_a_block_that_is_hidden_from_the_reader_is_found() -> None:
    page = "```sh\nfirst\n```\n\n<!-- For the test of this page:\n```sh\nwait\n```\n-->\n"
    assert [(block.line, block.text) for block in blocks(page)] == [(2, "first\n"), (7, "wait\n")]
