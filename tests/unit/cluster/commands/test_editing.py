"""`kv edit`, `kv diff` and `kv tree`, and how keys and values are displayed on a terminal."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from cluster.commands.keys.kv import tree_lines
from cluster.commands.output import escaped, preview
from tests.unit.cluster.commands.running import node, run_against, terminal
from tests.unit.fake_node import Reply, Word, problem, written

__all__ = ["terminal"]


def stored(value: str, **fields: object) -> Reply:
    """Returns the response to a transaction that reads the key."""
    item = {"key": "k", "value": value, "content_type": "text/plain", "mod_revision": 7, **fields}
    return Reply(200, json.dumps({"succeeded": True, "revision": 9, "responses": [item]}).encode())


def value_of(data: bytes) -> Reply:
    return Reply(200, data, {"ETag": '"3"'})


@pytest.fixture
def drafts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path


def edit_with(monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.delenv("VISUAL", raising=False)
    monkeypatch.setenv("EDITOR", command)


def test_edited_value_is_saved_if_not_concurrently_modified(
    monkeypatch: pytest.MonkeyPatch, drafts: Path
) -> None:
    """It keeps the key's content type and lease, and drops the newline that editors add."""
    edit_with(monkeypatch, "sed -i -e 's/old/new/' -e '$a\\'")
    with node(stored("old", lease="6d2f"), written(10, 200)) as fake:
        assert run_against(fake, "kv", "edit", "k").exit_code == 0
        put = fake.requests[1]
    assert put.body == b"new"
    assert put.target == "/v1/kv/k?lease=6d2f&if_revision=7"
    assert put.headers["content-type"] == "text/plain"
    assert list(drafts.iterdir()) == []


@pytest.mark.parametrize("refused", [problem(412, "precondition_failed"), problem(507, "quota_exceeded")])
def test_unsaved_text_is_not_lost(refused: Word, monkeypatch: pytest.MonkeyPatch, drafts: Path) -> None:
    edit_with(monkeypatch, "sed -i s/old/new/")
    with node(stored("old"), refused) as fake:
        result = run_against(fake, "kv", "edit", "k")
    assert result.exit_code != 0
    (draft,) = drafts.iterdir()
    assert (draft.read_text(), draft.stat().st_mode & 0o777) == ("new", 0o600)
    assert str(draft) in result.stderr


def test_an_unchanged_value_is_not_written(monkeypatch: pytest.MonkeyPatch, drafts: Path) -> None:
    edit_with(monkeypatch, "true")
    with node(stored("old")) as fake:
        assert run_against(fake, "kv", "edit", "k").exit_code == 0
        assert len(fake.requests) == 1
    assert list(drafts.iterdir()) == []


@pytest.mark.parametrize(("editor", "drafts_left"), [("false", 0), ("sed -i 's/old/new/;$q1'", 1)])
def test_failed_editor_leaves_only_what_was_typed(
    editor: str, drafts_left: int, monkeypatch: pytest.MonkeyPatch, drafts: Path
) -> None:
    edit_with(monkeypatch, editor)
    with node(stored("old")) as fake:
        result = run_against(fake, "kv", "edit", "k")
        assert (result.exit_code, len(fake.requests)) == (1, 1)
    saved = list(drafts.iterdir())
    assert len(saved) == drafts_left
    assert all(str(draft) in result.stderr for draft in saved)


def test_json_value_must_remain_json(monkeypatch: pytest.MonkeyPatch, drafts: Path) -> None:
    edit_with(monkeypatch, "sed -i s/}//")
    with node(stored('{"a": 1}')) as fake:
        result = run_against(fake, "kv", "edit", "k", stdin=b"n\n")
        assert (result.exit_code, len(fake.requests)) == (1, 1)
    assert [draft.read_text() for draft in drafts.iterdir()] == ['{"a": 1']
    assert "no longer JSON" in result.stderr


def test_diff_exit_code_reports_a_difference() -> None:
    with node(value_of(b"one\ntwo\n")) as fake:
        result = run_against(fake, "kv", "diff", "k", "one\nthree\n")
        assert result.exit_code == 1
        assert result.stdout.splitlines()[3:] == [" one", "-two", "+three"]
        assert run_against(fake, "kv", "diff", "k", "one\ntwo\n").exit_code == 0
        assert "line endings" in run_against(fake, "kv", "diff", "k", "one\ntwo").stdout
        assert run_against(fake, "kv", "diff", "k").exit_code == 2


def test_a_tree_has_a_line_for_each_folder_and_key() -> None:
    keys = ["a/b", "a/b-c", "a/b/c", "a/b/d/e", "a/f", "g"]
    assert list(tree_lines(keys)) == ["a/", "  b", "  b-c", "  b/", "    c", "    d/", "      e", "  f", "g"]
    assert list(tree_lines(keys, 2)) == ["a/", "  b", "  b-c", "  b/  2 keys", "  f", "g"]


# --- terminals ---------------------------------------------------------------------------------------------

HOSTILE = "\x1b]0;owned\x07\x9b2J\u202e"


@pytest.mark.usefixtures("terminal")
def test_terminal_escapes_in_keys_and_values_are_neutralized() -> None:
    item = {"key": HOSTILE, "value": HOSTILE, "create_revision": 1, "mod_revision": 1, "version": 1}
    listed = Reply(200, json.dumps({"items": [item], "next_cursor": None}).encode())
    value = value_of(HOSTILE.encode() + b"\n")
    body = problem(400, "bad_request").body.replace(b"said so", json.dumps(HOSTILE)[1:-1].encode())
    refused = Reply(400, body, {"Content-Type": "application/problem+json"})
    for response, words in (
        (listed, ("kv", "list")),
        (listed, ("kv", "list", "-o", "json")),
        (listed, ("kv", "get", "--prefix", "")),
        (listed, ("kv", "tree")),
        (value, ("kv", "get", "k")),
        (value, ("kv", "diff", "k", HOSTILE + "\n" + HOSTILE)),
        (refused, ("kv", "get", "k")),
    ):
        with node(response) as fake:
            result = run_against(fake, *words).output
        assert "owned" in result, words
        plain = re.sub(r"\x1b\[[0-9]*m", "", result)  # our own colors
        assert not set(plain) & set(HOSTILE) - set("]0;owned2J"), (words, result)


def test_text_without_terminal_escapes_is_unchanged() -> None:
    text = "plain, ü, 漢字, 👩‍🚀, a\u00a0b"
    assert escaped(text) == text
    assert escaped("a\tb\n", keep="\t") == "a\tb\\n"
    assert preview(b"a\x1b[0m") == "a\\u001b[0m"


def test_a_tree_in_json_has_a_line_for_each_key_or_folded_folder() -> None:
    keys = [{"key": key} for key in ("a", "b/", "b/c/d", "b/c/e")] + [{"key_base64": "/w=="}]
    items = [{**key, "create_revision": 1, "mod_revision": 1, "version": 1} for key in keys]
    folded = [*keys[:2], {"prefix": "b/c/", "count": 2}, keys[-1]]
    for options, expected in (((), keys), (("--depth", "2"), folded)):
        with node(Reply(200, json.dumps({"items": items, "next_cursor": None}).encode())) as fake:
            printed = run_against(fake, "kv", "tree", "-o", "json", *options).stdout
        assert list(map(json.loads, printed.splitlines())) == expected
