"""A watch that resumes from the cursor of any change delivers exactly the changes after it."""

from __future__ import annotations

import json
from itertools import islice

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.client import Delete, Put, watching


@pytest.mark.parametrize(
    ("keys", "count"),
    [({"prefix": "a/"}, 9), ({"start": "a/2", "end": "a/4"}, 5), ({"key": "a/2"}, 3)],
    ids=["prefix", "range", "key"],
)
@pytest.mark.team("a/", "b")
def test_every_cursor_resumes_with_the_next_change(raftkv_node, monkeypatch, keys: dict, count: int) -> None:
    monkeypatch.setattr(watching, "PAGE_ITEMS", 2)
    client = raftkv_node.client
    client.txn(success=[Put(key, "old") for key in ("a/1", "a/2", "a/3", "a/4", "b")])
    watch = client.watch(**keys, initial=True, previous=True)
    changes = [next(watch)]
    client.txn(success=[Put("a/2", "new"), Put("b", "new"), Delete("a/3"), Put("a/0", "new")])
    client.delete("a/2")
    client.put("a/5", "new")
    changes += islice(watch, count - 1)

    for done, change in enumerate(changes[:-1], 1):
        resumed = list(islice(client.watch(**keys, after=change.cursor, previous=True), count - done))
        assert resumed == changes[done:]
        assert [each.cursor for each in resumed] == [each.cursor for each in changes[done:]]


def test_the_command_line_resumes_inside_a_transaction(raftkv_node) -> None:
    def watch(*options: str, code: int = 0) -> str:
        words = ["watch", "--prefix=", "--count=1", f"--endpoints={raftkv_node.url}", *options]
        result = CliRunner().invoke(cli, words)
        assert result.exit_code == code, result.output
        return result.output

    revision = raftkv_node.client.txn(success=[Put("a", "1"), Put("b", "2")]).revision
    cursor, _, key, _ = watch(f"--after={revision - 1}", "--cursors").split()
    following = json.loads(watch(f"--after={cursor}", "--cursors", "-o", "json"))
    assert (key, following["key"], following["cursor"]) == ("a", "b", str(revision))
    assert "after must be a revision" in watch("--after=-1", code=2)
