"""The manual's pages on stores and backups, as their tests read them.

`test_store_manual.py` checks that a test runs every example that `test_documentation.py` and
`test_readme.py` cannot run.
"""

from __future__ import annotations

import re
from pathlib import Path

from tests.documentation.examples import blocks

DOCS = Path(__file__).parents[2] / "docs"
# page -> which of its headings are about stores
PAGES = {
    "deploy/tiered-storage.md": "",
    "deploy/backup-and-restore.md": "",
    "reference/backup.md": "",
    "deploy/mirror-or-migrate-store.md": "",
    "deploy/s3.md": "",
    "deploy/encryption.md": "",
    "deploy/ceph.md": "",
    "reference/ceph.md": "",
    "operations.md": "Alert: Raftkv(Backup|Drill|Values|Store)",
}


def _sections() -> dict[str, str]:
    """Returns the text of each section, by `page: heading`."""
    sections = {}
    for page, wanted in PAGES.items():
        text = re.sub(r"(?ms)^```(?!sh)\w.*?^```$", "", (DOCS / page).read_text())
        for section in re.split(r"(?m)^#+ ", text)[1:]:
            heading, _, body = section.partition("\n")
            if re.match(wanted, heading):
                sections[f"{page}: {heading}"] = body
    return sections


def commands_in(text: str) -> set[str]:
    """Finds the lines of the blocks marked as not run."""
    code = "".join(block.text for block in blocks(text) if block.why_not_run)
    lines = filter(None, code.replace("\\\n", "").splitlines())
    return {" ".join(line.split()) for line in lines}


SECTIONS = _sections()
COMMANDS = set().union(*map(commands_in, SECTIONS.values()))


def quoted(line: str, replacements: dict[str, object]) -> str:
    """Returns a command of the manual, with the test's own names in the place of the page's."""
    longest_first = sorted(replacements, key=len, reverse=True)
    pattern = rf"(?<![\w-])(?:{'|'.join(map(re.escape, longest_first))})(?![\w-])"
    return re.sub(pattern, lambda found: str(replacements[found[0]]), line) if replacements else line
