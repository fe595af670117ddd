"""The gate runs a released test whenever today's copy of it could hide a change of behaviour."""

from pathlib import Path

import pytest

from tests.releases.own_tests.changes import changed_tests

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


def test_a_test_that_reads_files_is_always_selected(tmp_path):
    both = tree(tmp_path, "[404]", "read(__file__)")
    assert changed_tests(both, both, FILE) == {"test_get"}


def test_a_test_that_looks_up_globals_depends_on_its_whole_module(tmp_path):
    released, today = (
        tree(tmp_path / str(status), "201", f"globals()['STATUS']\nSTATUS = {status}")
        for status in (201, 200)
    )
    assert changed_tests(released, today, FILE) == {"test_put"}
