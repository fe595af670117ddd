"""Links into the manual resolve: those in pages, messages and alerts, and those that users have saved."""

from __future__ import annotations

import re
from collections import Counter
from functools import cache

import pytest

from tests.releases.history import RELEASES, ROOT, Release, files_of, source_of

# The manual was reorganized in 0.7.0, and its addresses have been stable since.
STABLE_RELEASES = RELEASES[[release.version for release in RELEASES].index("0.7.0") :]
SHIPPED_SUFFIXES = {".py", ".js", ".json", ".md", ".sh", ".tpl", ".txt", ".yaml", ".yml"}

pytestmark = pytest.mark.parametrize("on_site", [True, False], ids=["site", "repository"])


def anchors(page: str, on_site: bool) -> set[str]:
    """Returns the anchors that MkDocs or GitHub generates. They differ in hyphens and repeated headings."""
    text = re.sub(r"(?ms)^```.*?^```$", "", page)
    found = set(re.findall(r'<a id="([^"]+)">', text))
    seen = Counter[str]()
    for heading in re.findall(r"(?m)^#+ (.+)", text):
        words = re.sub(r"\]\(.*?\)|[^\w -]", "", heading.lower())
        slug = re.sub(r"[ -]+", "-", words.strip()) if on_site else words.replace(" ", "-")
        found.add(f"{slug}{'_' if on_site else '-'}{seen[slug]}" if seen[slug] else slug)
        seen[slug] += 1
    return found


@cache
def current_anchors(path: str, on_site: bool) -> set[str]:
    return anchors((ROOT / path).read_text(), on_site)


def broken(links: set[str], on_site: bool) -> list[str]:
    def resolves(link: str) -> bool:
        path, _, anchor = link.partition("#")
        return (ROOT / path).is_file() and (not anchor or anchor in current_anchors(path, on_site))

    return sorted(link for link in links if not resolves(link))


def test_anchors_come_from_headings_and_explicit_ids(on_site: bool) -> None:
    page = '# Use `--tls`\n<a id="old"></a>\n## Undo\n```sh\n# comment\n```\n## Undo\n'
    specific = {"use-tls", "undo_1"} if on_site else {"use---tls", "undo-1"}
    assert anchors(page, on_site) == {"old", "undo", *specific}


def test_a_missing_page_or_anchor_is_detected(on_site: bool) -> None:
    missing = ["docs/gone.md", "docs/http.md#gone"]
    assert broken({"docs/http.md", "docs/http.md#errors", *missing}, on_site) == missing


@pytest.mark.slow  # The fast tests must work without the Git history.
@pytest.mark.parametrize("release", STABLE_RELEASES, ids=str)
def test_released_pages_and_anchors_resolve(release: Release, on_site: bool) -> None:
    """Leave `<a id="old-anchor"></a>` above a renamed section, or beside a link to a moved one."""
    pages = {path for path in files_of(release) if re.fullmatch(r"README\.md|docs/.*\.md", path)}
    links = {f"{page}#{anchor}" for page in pages for anchor in anchors(source_of(release, page), on_site)}
    assert "docs/http.md#errors" in links
    assert broken(pages | links, on_site) == []


def test_links_from_messages_alerts_and_other_documents_resolve(on_site: bool) -> None:
    shipped = [path for folder in ("raftkv", "cluster", "helm") for path in (ROOT / folder).rglob("*")]
    files = [*shipped, *ROOT.glob("*.md"), *ROOT.glob("tests/**/*.md")]
    text = "\n".join(path.read_text() for path in files if path.suffix in SHIPPED_SUFFIXES)
    links = set(re.findall(r"\bdocs/[\w-]+\.md(?:#[\w-]+)?", text))
    for heading, page in re.findall(r'"([\w ]+)" in (docs/[\w-]+\.md)', text):
        links |= {f"{page}#{anchor}" for anchor in anchors(f"# {heading}", on_site)}
    assert "docs/operations.md#alert-raftkvbackupold" in links
    assert broken(links, on_site) == []
