"""The documentation matches the code: settings, rejections, status fields, cited tests and links."""

from __future__ import annotations

import ast
import re
from collections import Counter
from pathlib import Path

import pytest

from raftkv import errors
from raftkv.config.limits import LIMIT_BY_NAME
from scripts.generate.reference_docs.limits import SECTIONS
from scripts.generate.reference_docs.metrics import metrics

ROOT = Path(__file__).parents[3]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")])
STORIES = sorted((ROOT / "tests" / "stories").glob("*.md"))
PACKAGES = [path.parent.name for path in (ROOT / "raftkv").glob("*/__init__.py") if path.parent.name != "tls"]
TROUBLESHOOTING = (ROOT / "docs/operate/troubleshooting.md").read_text()
GUARANTEES = ROOT / "docs/reference/guarantees.md"
TESTS_OF_GUARANTEES = ROOT / "tests" / "guarantees.md"
MONITORING = (ROOT / "docs/reference/monitoring.md").read_text()


def from_root(page: Path) -> str:
    return str(page.relative_to(ROOT))


def handshake_refusals() -> set[str]:
    """Returns the codes with which a member may reject a handshake, read from the source."""
    peers = ROOT / "raftkv" / "node" / "peers"
    tree = ast.parse("".join((peers / name).read_text() for name in ("admission.py", "handshake.py")))
    return {
        node.args[0].value
        for node in ast.walk(tree)
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id == "Rejection"
        and node.args
        and isinstance(node.args[0], ast.Constant)
        and isinstance(node.args[0].value, str)
    }


def test_troubleshooting_explains_every_refusal_between_members() -> None:
    codes = handshake_refusals()
    assert "empty_disk" in codes
    assert {code for code in codes if f"`{code}`" not in TROUBLESHOOTING} == set()


def fatal_codes() -> set[str]:
    codes = set[str]()
    kinds = [errors.Fatal]
    while kinds:
        kind = kinds.pop()
        kinds += kind.__subclasses__()
        codes.add(kind.code)
    return codes - {errors.Fatal.code}


def test_troubleshooting_explains_everything_that_stops_a_node() -> None:
    assert {code for code in fatal_codes() if f"`{code}`" not in TROUBLESHOOTING} == set()


def test_every_metric_has_one_description() -> None:
    names = Counter(metric.name for metric in metrics())
    assert {"raftkv_term", "raftkv_campaigns_total", "raftkv_http_request_seconds"} <= names.keys()
    assert [name for name, count in names.items() if count > 1] == []


def test_every_limit_is_in_one_section_of_its_page() -> None:
    listed = [row for section in SECTIONS.values() for row in section.rows if isinstance(row, str)]
    assert sorted(listed) == sorted(LIMIT_BY_NAME)


def log_events() -> set[str]:
    """Returns the first word of every message that the node logs at INFO or above."""
    levels = {"info", "warning", "error", "exception", "critical"}
    events = set[str]()
    for path in (ROOT / "raftkv").rglob("*.py"):
        if not re.search(r"\blog(ger)?\.\w+\(", source := path.read_text()):
            continue
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(
                    func=ast.Attribute(value=ast.Name(id="log" | "logger"), attr=level),
                    args=[ast.Constant(value=str(message)), *_],
                ) if level in levels:
                    events.add(message.split()[0])
    return events - {"%s"}  # The client passes on a sentence for people, which is not an event.


@pytest.mark.slow
def test_the_reference_explains_every_event_in_the_log() -> None:
    events = log_events()
    assert "role_changed" in events
    table = MONITORING.partition("\n## Status")[0]
    assert {event for event in events if f"`{event}`" not in table} == set()


@pytest.mark.parametrize("package", PACKAGES)
def test_each_package_has_a_page_that_names_its_files(package: str) -> None:
    """Each gives the purpose, the problem behind the design and where to start, in at most 40 lines."""
    folder = ROOT / "raftkv" / package
    page = ast.get_docstring(ast.parse((folder / "__init__.py").read_text()))
    assert page is not None
    assert len(page.splitlines()) <= 40
    named = re.findall(r"[\w/]+\.py\b", page)
    assert [
        name for name in named if not any((base / name).exists() for base in (folder, folder.parent))
    ] == []


def test_every_guarantee_has_tests() -> None:
    promised = re.findall(r"^## \d+\. .*", GUARANTEES.read_text(), re.MULTILINE)
    sections = re.split(r"^(?=## )", TESTS_OF_GUARANTEES.read_text(), flags=re.MULTILINE)
    assert [
        text.partition("\n")[0] for text in sections if re.match(r"## \d.*::test_", text, re.DOTALL)
    ] == promised


def test_every_test_cited_by_the_guarantees_exists() -> None:
    named = re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", TESTS_OF_GUARANTEES.read_text())
    assert len(named) > 10
    for file, function in named:
        assert (ROOT / file).is_file(), f"{file} is cited in tests/guarantees.md but does not exist"
        if function:
            defined = re.search(rf"^(async )?def {function}\(", (ROOT / file).read_text(), re.MULTILINE)
            assert defined, f"{file} has no {function}, which tests/guarantees.md names"


@pytest.mark.parametrize("page", [*PAGES, *STORIES, TESTS_OF_GUARANTEES], ids=from_root)
def test_internal_links_resolve(page: Path) -> None:
    links = re.findall(r"\]\((?!https?:)([^)#]+)(?:#[^)]*)?\)", page.read_text())
    assert [link for link in links if not (page.parent / link).exists()] == []


@pytest.mark.parametrize("page", [*PAGES, *STORIES, TESTS_OF_GUARANTEES], ids=from_root)
def test_files_named_in_the_docs_exist(page: Path) -> None:
    folders = "cluster|docs|helm|loadtest|raftkv|scripts|tests"
    named = re.findall(rf"`((?:{folders})/[\w./-]+)`", page.read_text())
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_every_page_is_reachable_from_the_first_one() -> None:
    assert "](docs/README.md)" in (ROOT / "README.md").read_text()
    listed = re.findall(r"\]\(([\w/-]+\.md)\)", (ROOT / "docs" / "README.md").read_text())
    pages = [f"{page.parent.name}/{page.name}" for page in ROOT.glob("docs/*/*.md")]
    assert sorted(listed) == sorted([*pages, "operations.md"]), "edit mkdocs.yml and run scripts/docs write"
