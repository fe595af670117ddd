"""The shell completes keys one segment at a time, and is never handed anything that it would interpret."""

import pytest
from click.shell_completion import ShellComplete

from cluster.cli import cli
from cluster.commands.keys import key_completion
from raftkv.embedded import Node
from tests.support.waiting import HANG_S

KEYS = (
    *(
        "app/db/host",
        "app/db/port",
        "app/mode",
        "apple",
        "only/one/way",
        "-rf",
        "a b",
        "a$(id)",
        "a*",
        "a\nb",
    ),
    *(f"many/big/{number}" for number in range(9)),
    *("many/big0", "many/c", "many/d", "many/e", "many/f"),
)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with Node(data_dir=tmp_path_factory.mktemp("node")) as node:
        for key in KEYS:
            node.client.put(key, "")
        yield node.url


def complete(url, command, typed):
    shell = ShellComplete(cli, {}, "raftkv", "_RAFTKV_COMPLETE")
    return [item.value for item in shell.get_completions(["kv", command, "--endpoints", url], typed)]


@pytest.mark.parametrize(
    ("command", "typed", "expected"),
    [
        ("get", "", ["app/", "apple", "many/", "only/"]),
        ("put", "app/", ["app/db/", "app/mode"]),
        ("list", "app/d", ["app/db/host", "app/db/port"]),
        ("edit", "o", ["only/one/way"]),
        ("del", "z", []),
    ],
)
def test_a_key_is_completed_like_a_path(url, monkeypatch, command, typed, expected):
    monkeypatch.setattr(key_completion, "WAIT_S", min(HANG_S, 100))
    assert complete(url, command, typed) == expected


def test_a_large_folder_hides_no_sibling_and_the_candidates_are_bounded(url, monkeypatch):
    monkeypatch.setattr(key_completion, "WAIT_S", min(HANG_S, 100))
    monkeypatch.setattr(key_completion, "CANDIDATES_MAX", 4)
    assert complete(url, "get", "many/") == ["many/big/", "many/big0", "many/c", "many/d"]


@pytest.mark.parametrize("endpoints", ["http://127.0.0.1:1", "ftp://nonsense"])
def test_nothing_is_offered_or_printed_without_a_cluster(monkeypatch, capsys, endpoints):
    monkeypatch.setattr(key_completion, "WAIT_S", 0.05)
    assert complete(endpoints, "get", "a") == []
    assert capsys.readouterr() == ("", "")
