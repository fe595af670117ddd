"""Each file in `docs/examples/` is linked from the manual, and a test runs it."""

from pathlib import Path

import pytest

from tests.applications.catalog import APPLICATIONS
from tests.documentation.examples import EXAMPLE_FILES, examples, linked_files

ROOT = Path(__file__).parents[3]
NAMES = sorted(path.name for path in EXAMPLE_FILES.iterdir() if path.is_file())


def is_run_by(page: str, name: str) -> bool:
    return any(name in example.text for example in examples(page))


@pytest.mark.parametrize("name", NAMES)
def test_an_example_file_is_linked_and_run(name: str) -> None:
    """A command of its page runs it, or it is in the catalog of long-running examples, or a test reads it."""
    texts = [page.read_text() for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md"))]
    pages = [text for text in texts if name in linked_files(text)]
    assert pages, "link to it from a page"
    assert (
        any(is_run_by(page, name) for page in pages)
        or any(name in each.files for each in APPLICATIONS)
        or any(f"docs/examples/{name}" in test.read_text() for test in ROOT.glob("tests/**/*.py"))
    )


def test_only_a_block_that_is_not_skipped_runs_a_file() -> None:
    block = "```sh\nsh new.sh\n```"
    assert is_run_by(block, "new.sh")
    assert not is_run_by(f"<!-- not run: it never ends -->\n{block}", "new.sh")
