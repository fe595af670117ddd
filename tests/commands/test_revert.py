"""`kv revert`, `kv export --revision`, and the commands that are suggested to undo a change."""

from __future__ import annotations

import os

import pytest

from raftkv.embedded import Node
from tests.cluster.commands import run_text
from tests.commands.reverts import compact, suggestion
from tests.unit.cluster.commands.terminal import on_terminal

VALUES = {"a/empty": b"", "a/large": bytes(range(256)) * 40, "a/text": b"text", "a/\udcff\n": b"\xff"}


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    limits = {"list_items_max": 2, "delete_keys_max": 2, "value_bytes_max": 4096}
    store = tmp_path_factory.mktemp("store").as_uri()
    with Node(
        data_dir=tmp_path_factory.mktemp("node"), snapshots=store, values_in_store=True, **limits
    ) as node:
        yield node


@pytest.fixture
def client(shared_node, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", shared_node.url)
    run_text("kv", "del", "--all", "--yes")
    for key, value in VALUES.items():
        shared_node.client.put(key, value, content_type="image/png")
    return shared_node.client


def contents(client) -> dict[str, bytes]:
    return {item.key: client.get(item.key).value for item in client.list()}


def revert(revision: int, *words: str):
    return run_text("kv", "revert", "--to-revision", str(revision), "--yes", *words)


@pytest.mark.parametrize("page_items", [1, 2, 3])
def test_each_key_is_compared_once_across_pages(client, monkeypatch, page_items) -> None:
    monkeypatch.setattr("cluster.commands.keys.reverting.PAGE_ITEMS", page_items)
    before = client.revision()
    client.delete("a/text")
    client.put("a/empty", "changed")
    assert revert(before, "--prefix", "a/").stdout == "written 2  left_alone 0  refused 0\n"
    assert contents(client) == VALUES


def test_it_says_when_the_revision_has_none_of_the_keys(client) -> None:
    deletion = client.delete("a/text").revision
    for keys in (["a/text"], ["a"], ["--prefix", "a/t"]):
        assert f"at revision {deletion}" in revert(deletion, *keys).stderr
    assert "at revision" not in revert(deletion - 1, "a/text").stderr


@pytest.mark.slow
def test_a_prefix_returns_to_its_earlier_state_except_for_leased_keys(client) -> None:
    before = client.put("a/session", "", ttl_s=1000).revision
    run_text("kv", "del", "--prefix", "a/", "--yes")
    for key in ("a/text", "a/new", "a0"):
        latest = client.put(key, "later").revision
    preview = revert(before, "--prefix", "a/", "--dry-run")
    assert "3 created, 1 changed, 1 deleted; 1 with a lease" in preview.stderr
    assert revert(latest + 100, "--prefix", "a/").returncode == 2
    assert client.revision() == latest
    assert revert(before, "--prefix", "a/").stdout == "written 5  left_alone 0  refused 0\n"
    assert contents(client) == VALUES | {"a0": b"later"}
    assert {item.content_type for item in client.list("a/")} == {"image/png"}
    assert "written 0" in revert(before, "--prefix", "a/").stdout


@pytest.mark.slow
def test_a_planned_revert_outlives_the_history_and_spares_concurrent_writes(client, monkeypatch) -> None:
    def meanwhile(question: str, *, yes: bool) -> None:
        client.put("a/text", "mine")
        compact(client)

    before = client.revision()
    run_text("kv", "del", "--prefix", "a/", "--yes")
    monkeypatch.setattr("cluster.commands.keys.reverting.confirm", meanwhile)
    assert revert(before, "--all").returncode == 4
    late = revert(before, "a/text", "--dry-run")
    assert late.returncode == revert(before, "a/text").returncode == 3
    assert suggestion(late.stderr) == [
        "backup",
        "revert",
        "--to-revision",
        str(before),
        "--dry-run",
        *("--endpoints", os.environ["RAFTKV_ENDPOINTS"]),
        "a/text",
    ]
    assert contents(client) == VALUES | {"a/text": b"mine"}


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["a/", "a/\udcff\n", "-it's $HOME"])
def test_a_deletion_prints_its_undo(client, prefix) -> None:
    client.put(prefix + "x", "x")
    before, words = contents(client), ("kv", "del", "--prefix", prefix, "--yes", "--endpoints", client.node)
    undo = suggestion(run_text(*words).stderr)
    assert on_terminal(run_text, *words).stderr == ""
    client.put(prefix + "later", "")
    assert client.node in undo
    assert run_text(*undo).returncode == 0
    assert contents(client) == before | {prefix + "later": b""}


@pytest.mark.slow
@pytest.mark.parametrize("keys", [("a/text",), ("--prefix", "a/"), ("--all",)])
def test_without_a_revision_it_only_suggests_one(client, keys) -> None:
    latest = client.put("a/text", "wrong").revision
    asked = run_text("kv", "revert", *keys)
    assert (asked.returncode, client.revision()) == (2, latest)
    assert asked.stderr.count("put 'a/text'") >= 2
    run_text(*suggestion(asked.stderr))
    assert contents(client) == VALUES


@pytest.mark.slow
def test_an_export_at_a_revision_equals_the_export_of_that_time(client, tmp_path) -> None:
    with_large = client.put("a/session", "", ttl_s=1000).revision
    compact(client)
    then = client.delete("a/large").revision
    expected = run_text("kv", "export", "--no-ttl").stdout
    run_text("kv", "del", "--all", "--yes")
    assert run_text("kv", "export", "--no-ttl", "--revision", str(then)).stdout == expected
    words = ("kv", "export", "--prefix", "a/l", "--format", "dir", "--file", str(tmp_path / "out"))
    assert run_text(*words, "--revision", str(with_large - 1)).returncode == 3
    run_text(*words, "--revision", str(with_large))
    assert (tmp_path / "out/a/large").read_bytes() == VALUES["a/large"]
