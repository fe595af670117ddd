"""A hook for MkDocs that adds README.md and CHANGELOG.md to the site, so that neither has a second copy.

README is the first page. It replaces the table of contents, which the site shows as its menu. The changelog
is not in the menu, but the upgrade guide links to it.
"""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).resolve().parents[3]
CONTENTS_MARK = "<!-- Generated from mkdocs.yml"
LINK_TO_ROOT = re.compile(r"\]\(\.\./(?=\.\./(README|CHANGELOG)\.md)")  # from a folder of docs/


def on_files(files: Files, config: MkDocsConfig) -> Files:
    text = "---\nsearch: {exclude: true}\n---\n" + _for_site("CHANGELOG.md")
    files.append(File.generated(config, "CHANGELOG.md", content=text, inclusion=InclusionLevel.NOT_IN_NAV))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    if CONTENTS_MARK in markdown:
        return _for_site("README.md").replace("[table of contents](README.md)", "menu")
    return LINK_TO_ROOT.sub("](", markdown)


def _for_site(name: str) -> str:
    """A link to a file of the repository that the site does not have becomes its path."""
    link = r"\[[^\]]+\]\((?!docs/|CHANGELOG\.md|https?:|#)([^)]+)\)"
    return re.sub(link, r"`\1`", (ROOT / name).read_text()).replace("](docs/", "](")
