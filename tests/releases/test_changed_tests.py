"""The gate runs a released test whenever today's copy of it could hide a change of behaviour."""

from pathlib import Path

import pytest

from tests.releases.own_tests.changes import MOVED, changed_tests

FILE = Path("tests/api/test_get.py")
RELEASED = {
    FILE: """
import pytest
from raftkv.client import Client
from tests.support import paths
from tests.support.checks import check

STATUSES = [404]

@pytest.mark.parametrize("status", STATUSES)
def test_get(node, status):
    check(Client(node).get(paths.KEY), status)

@pytest.mark.usefixtures("token")
def test_put():
    assert put() == 201
# end
""",
    "tests/support/checks.py": "def check(a, b): _same(a, b)\ndef _same(a, b): assert a == b\nUNUSED = 1",
    "tests/support/modes.py": "@fixture(autouse=True)\ndef legacy(): ...",
    "tests/api/cases/get.json": "a case",
    "docs/api.md": "a page",
    "helm/values.yaml": "a value",
    "tests/support/paths.py": "KEY = '/v1/kv'",
    "tests/api/conftest.py": "def node(limits): ...\ndef token(): return 'reader'",
    "tests/conftest.py": "def limits(): return 10\n@fixture(autouse=True)\ndef variables(): return 'unset'",
}


def tree(root, old="", new=""):
    assert any(old in text for text in RELEASED.values())
    for name, text in RELEASED.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text.replace(old, new))
    return root


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("201", "200", "test_put"),
        ("def test_put", "def test_create", "test_put"),
        ("def test_put", "@pytest.mark.soak\ndef test_put", "test_put"),
        ("'reader'", "'admin'", "test_put"),
        ("404", "410", "test_get"),
        ("a == b", "a >= b", "test_get"),
        ("/v1/kv", "/v2/kv", "test_get"),
        ("return 10", "return 20", "test_get"),
        ("import Client", "import NewClient as Client", "test_get"),
        ("# end", "def limits(): return 20", "test_get"),
        ("# end", "STATUSES.clear()", "test_get test_put"),
        ("# end", "pytestmark = pytest.mark.skip", "test_get test_put"),
        ("# end", "from tests.support.modes import legacy", "test_get test_put"),
        ("'unset'", "'set'", "test_get test_put"),
        ("# end", "# another comment", ""),
        ("# end", "def test_new(node): ...", ""),
        ("import Client", "import Client, SyncClient", ""),
        ("UNUSED = 1", "UNUSED = 2", ""),
    ],
)
def test_an_edit_selects_the_tests_that_it_can_affect(old, new, expected, tmp_path):
    released, today = tree(tmp_path / "released"), tree(tmp_path / "today", old, new)
    assert changed_tests(released, today, FILE) == set(expected.split())


def test_all_tests_of_a_deleted_file_are_selected(tmp_path):
    assert changed_tests(tree(tmp_path / "released"), tmp_path / "empty", FILE) == {"test_get", "test_put"}


@pytest.mark.parametrize(
    "edit", [Path.unlink, lambda file: file.write_text("new")], ids=["deleted", "edited"]
)
@pytest.mark.parametrize(
    ("path", "file", "is_selected"),
    [
        ("Path(__file__).parents[2] / 'docs' / 'api.md'", "docs/api.md", True),
        ("Path(__file__).parents[2] / 'docs' / page", "docs/api.md", True),
        ("Path(__file__).parents[2]", "docs/api.md", True),
        ("Path(__file__).resolve().parent / 'cases'", "tests/api/cases/get.json", True),
        ("Path(__file__).resolve().parent / 'cases'", "docs/api.md", False),
        ("Path(__file__).parents[2] / 'helm'", "helm/values.yaml", False),  # Both runs would read today's.
        ("Path(__file__).parents[2] / 'helm/../docs'", "docs/api.md", True),
        ("CHART.parent / 'docs'; CHART = Path(__file__).parents[2] / 'helm'", "docs/api.md", True),
        ("beside(__file__)", "docs/api.md", True),
    ],
)
def test_a_changed_file_selects_the_tests_that_can_read_it(path, file, is_selected, edit, tmp_path):
    released, same, today = (tree(tmp_path / name, "[404]", path) for name in ("released", "same", "today"))
    edit(today / file)
    assert changed_tests(released, same, FILE) == set()
    assert changed_tests(released, today, FILE) == ({"test_get"} if is_selected else set())


@pytest.mark.parametrize(
    ("status", "fixtures", "expected"),
    [
        ("201", "from tests.api.conftest import node, token", ""),
        ("200", "from tests.api.conftest import node, token", "test_put"),
        ("201", "from tests.api.conftest import token\ndef node(limits): return 'fake'", "test_get"),
        ("201", "from tests.api.conftest import node, node as token", "test_put"),
    ],
)
def test_a_moved_test_is_selected_only_if_it_changed(status, fixtures, expected, tmp_path, monkeypatch):
    monkeypatch.setitem(MOVED, "tests.api.test_get", "tests.rest.test_get")
    released, today = tree(tmp_path / "released"), tree(tmp_path / "today", "201", status)
    (today / "tests/rest").mkdir()
    (today / FILE).rename(today / "tests/rest/test_get.py")
    (today / "tests/rest/conftest.py").write_text(fixtures)
    assert changed_tests(released, today, FILE) == set(expected.split())


@pytest.mark.parametrize(("package", "expected"), [("raftkv.new", set()), ("raftkv.other", {"test_get"})])
def test_an_import_may_follow_only_a_listed_move(package, expected, tmp_path, monkeypatch):
    monkeypatch.setitem(MOVED, "raftkv.old", "raftkv.new")
    released, today = (
        tree(tmp_path / name, "raftkv.client", f"{name}.a") for name in ("raftkv.old", package)
    )
    assert changed_tests(released, today, FILE) == expected


@pytest.mark.parametrize(("call", "is_selected"), [("request.getfixturevalue", True), ("print", False)])
def test_a_string_names_a_fixture_only_if_the_test_looks_fixtures_up(call, is_selected, tmp_path):
    released, today = (tree(tmp_path / name, "[404]", f"{call}(NAME); NAME = 'token'") for name in "ab")
    fixtures = today / "tests/api/conftest.py"
    fixtures.write_text(fixtures.read_text().replace("reader", "admin"))
    assert ("test_get" in changed_tests(released, today, FILE)) == is_selected


def test_a_test_that_looks_up_globals_depends_on_its_whole_module(tmp_path):
    released, today = (
        tree(tmp_path / str(status), "201", f"globals()['STATUS']\nSTATUS = {status}")
        for status in (201, 200)
    )
    assert changed_tests(released, today, FILE) == {"test_put"}
