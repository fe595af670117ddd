"""Links into the manual resolve: those of this checkout, and those of every release to the runbook."""

from __future__ import annotations

import re
import subprocess
from collections import Counter
from functools import cache

import pytest

from tests.releases.history import RELEASES, ROOT, Release

LINK = re.compile(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?")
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
    missing = ["docs/gone.md", "docs/guide/http-api.md#gone"]
    assert broken({"docs/guide/http-api.md", "docs/guide/http-api.md#errors", *missing}, on_site) == missing


@pytest.mark.slow  # The fast tests must work without the Git history.
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_released_links_to_the_runbook_resolve(release: Release, on_site: bool) -> None:
    """Deployed alert rules outlive their release. If a heading changes, add `<a id="old-anchor"></a>`."""
    command = ["git", "grep", "-h", "docs/operations.md", release.commit, "--", "cluster/monitoring", "helm"]
    text = subprocess.check_output(command, cwd=ROOT, text=True)
    links = {link for link in LINK.findall(text) if link.startswith("docs/operations.md")}
    assert "docs/operations.md#alert-raftkvbackupold" in links
    assert broken(links, on_site) == []


def test_links_from_messages_alerts_and_other_documents_resolve(on_site: bool) -> None:
    shipped = [path for folder in ("raftkv", "cluster", "helm") for path in (ROOT / folder).rglob("*")]
    files = [*shipped, *ROOT.glob("*.md"), *ROOT.glob("tests/**/*.md")]
    text = "\n".join(path.read_text() for path in files if path.suffix in SHIPPED_SUFFIXES)
    links = set(LINK.findall(text))
    for heading, page in re.findall(r'"([\w ]+)" in (docs/[\w/-]+\.md)', text):
        links |= {f"{page}#{anchor}" for anchor in anchors(f"# {heading}", on_site)}
    assert "docs/operations.md#alert-raftkvbackupold" in links
    assert broken(links, on_site) == []
