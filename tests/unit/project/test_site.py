"""The documentation site builds offline without warnings, and its generated pages match the code."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.generate.reference_docs import pages

ROOT = Path(__file__).parents[3]
MKDOCS = Path(sys.executable).parent / "mkdocs"
OFFLINE = ["unshare", "--net"] if os.geteuid() == 0 and shutil.which("unshare") else []
LOADS = re.compile(
    r"<(?:script|img|source|iframe)[^>]* src=[\"']?([^\"' >]+)"
    r"|<link[^>]* rel=[\"']?(?:stylesheet|preconnect|preload|icon)[\"']?[^>]* href=[\"']?([^\"' >]+)"
    r"|@import [\"']?([^\"';]+)|url\(([^)]+)\)"
)

pytestmark = pytest.mark.needs("mkdocs")


def build(config: Path, site: Path) -> subprocess.CompletedProcess[str]:
    if config.parent != ROOT:
        (config.parent / "scripts").symlink_to(ROOT / "scripts")  # for the hook
    return subprocess.run(
        [*OFFLINE, MKDOCS, "build", "--strict", "--config-file", config, "--site-dir", site],
        env={**os.environ, "NO_MKDOCS_2_WARNING": "1"},
        capture_output=True,
        text=True,
        check=False,
    )


def names_in(folder: Path, suffix: str) -> set[str]:
    return {str(path.relative_to(folder).with_suffix("")) for path in folder.rglob(f"*{suffix}")}


@pytest.mark.parametrize("name", pages())
def test_generated_pages_match_the_code(name: str) -> None:
    assert (ROOT / "docs" / name).read_text() == pages()[name], "run scripts/docs write"


def test_the_site_builds_and_fetches_nothing(tmp_path: Path) -> None:
    result = build(ROOT / "mkdocs.yml", tmp_path)
    assert result.returncode == 0, result.stdout + result.stderr
    names = names_in(ROOT / "docs", ".md") - {"README"}
    assert names_in(tmp_path, ".html") == names | {"404", "index", "CHANGELOG"}
    assert "no production track record" in (tmp_path / "index.html").read_text(), "the first page is README"
    for name in names:
        written = re.findall(r"> \*\*(note|warning)", (ROOT / "docs" / f"{name}.md").read_text().lower())
        assert re.findall(r'class="admonition (\w+)"', (tmp_path / f"{name}.html").read_text()) == written
    for path in [*tmp_path.rglob("*.html"), *tmp_path.rglob("*.css")]:
        loaded = ["".join(groups) for groups in LOADS.findall(path.read_text())]
        assert [reference for reference in loaded if re.match(r"[\"']?(https?:)?//", reference)] == [], path


@pytest.mark.parametrize("planted", ["[gone](gone.md)", "[nowhere](index.md#nowhere)"])
def test_a_planted_dead_link_is_detected(planted: str, tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "index.md").write_text(f"# Here\n\n{planted}\n")
    config = re.sub(r"^nav:\n.*", "", (ROOT / "mkdocs.yml").read_text(), flags=re.MULTILINE | re.DOTALL)
    (tmp_path / "mkdocs.yml").write_text(config)
    result = build(tmp_path / "mkdocs.yml", tmp_path / "site")
    assert result.returncode != 0
    assert "index.md" in result.stdout + result.stderr


def test_a_page_outside_the_navigation_is_detected(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    (tmp_path / "docs/guide/lost.md").write_text("# Lost\n")
    result = build(tmp_path / "mkdocs.yml", tmp_path / "site")
    assert result.returncode != 0
    assert "lost.md" in result.stdout + result.stderr
