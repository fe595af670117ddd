"""A hook for MkDocs that makes README.md the first page of the site, so that the two can't drift apart.

It replaces the table of contents, which the site shows as its menu.
"""

import re
from pathlib import Path

README = Path(__file__).parents[3] / "README.md"
CONTENTS_MARK = "<!-- Generated from mkdocs.yml"


def on_page_markdown(markdown: str, **_: object) -> str:
    if CONTENTS_MARK not in markdown:
        return markdown
    # The site has only what is in docs/, so a link to any other file of the repository becomes its path.
    page = re.sub(r"\[[^\]]+\]\((?!docs/|https?:|#)([^)]+)\)", r"`\1`", README.read_text())
    return page.replace("[table of contents](docs/README.md)", "menu").replace("](docs/", "](")
