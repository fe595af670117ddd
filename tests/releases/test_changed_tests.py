"""The gate runs a released test whenever today's copy of its file could hide a change of behaviour."""

from pathlib import Path

import pytest

from tests.releases.own_tests.changes import changed_tests

FILE = Path("test_keys.py")
RELEASED = '''
"""A docstring."""
from raftkv.client import Client

STATUS = 404

def check(a, b):
    assert a == b

def test_get(node):
    check(Client(node).get(), STATUS)

async def test_put():
    assert await put() == 201
# end
'''


def tree(root, text):
    root.mkdir()
    (root / FILE).write_text(text)
    return root


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("201", "200", "test_put"),
        ("def test_put", "def test_create", "test_put"),
        ("def test_get", "@pytest.mark.soak\ndef test_get", "test_get"),
        ("404", "410", "test_get test_put"),
        ("a == b", "a >= b", "test_get test_put"),
        ("A docstring", "Another docstring", ""),
        ("# end", "# another comment", ""),
        ("# end", "def test_new(node): ...", ""),
        ("import Client", "import Client, SyncClient", ""),
    ],
)
def test_an_edit_selects_its_test_or_else_the_whole_file(old, new, expected, tmp_path):
    assert old in RELEASED
    released, today = (
        tree(tmp_path / "released", RELEASED),
        tree(tmp_path / "today", RELEASED.replace(old, new)),
    )
    assert changed_tests(released, today, FILE) == set(expected.split())


def test_all_tests_of_a_deleted_file_are_selected(tmp_path):
    released = tree(tmp_path / "released", RELEASED)
    assert changed_tests(released, tmp_path / "empty", FILE) == {"test_get", "test_put"}
