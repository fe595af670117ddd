"""Every long-running example of the manual is in the catalog of `tests/applications`.

The test of a page waits for each block that it runs. So an example can only run indefinitely if it is saved
to a file, is not run there, or is started in the background.
"""

import re
from pathlib import Path

import pytest

from tests.applications.catalog import APPLICATIONS
from tests.documentation.examples import blocks, saved_files

ROOT = Path(__file__).parents[3]
TERMINATING_FILES = {"hello.mjs", "sync.sh", "test_greeting.py"}
LONG_RUNNING = re.compile(
    r"raftkv (watch|elect|lock|queue work) |--retry-forever"
    r"|\b(gunicorn|uvicorn|uwsgi|celery) |while (true|:|sleep)"
)


def uncovered(page: str, markdown: str) -> list[str]:
    covered = {part for each in APPLICATIONS if each.page == page for part in (each.command, *each.files)}
    found = []
    for block in blocks(markdown):
        if block.file and block.language not in ("toml", "yaml", "json"):
            found.append(block.file)
        elif block.language == "js" or (block.language == "python" and block.why_not_run):
            found.append(block.text)
        elif block.language == "sh":
            for line in block.text.splitlines():
                is_unattended = block.why_not_run or re.search(r" &( |$)", line)
                if "tests/applications" in str(block.why_not_run) or (
                    is_unattended and LONG_RUNNING.search(line)
                ):
                    found.append(line)
    return [each for each in found if each not in covered | TERMINATING_FILES]


def test_every_long_running_example_is_in_the_catalog() -> None:
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        name = f"{page.parent.name}/{page.name}"
        assert not uncovered(name, page.read_text()), f"add it to tests/applications/catalog.py: {page}"


def test_the_catalog_uses_the_commands_of_the_manual() -> None:
    for each in APPLICATIONS:
        page = (ROOT / "docs" / each.page).read_text()
        assert each.command in page or each.command.split()[1:] == list(each.files), each.name
        assert set(each.files) <= saved_files(page).keys(), each.name


@pytest.mark.parametrize(
    "markdown",
    [
        '```python title="new.py"\nserve()\n```',
        "<!-- not run: it never ends -->\n```python\nserve()\n```",
        "<!-- not run: it never ends -->\n```sh\nraftkv queue work new -- cat\n```",
        "```sh\nraftkv watch new &\n```",
    ],
)
def test_a_new_example_is_noticed(markdown: str) -> None:
    assert uncovered("guide/recipes.md", markdown)
