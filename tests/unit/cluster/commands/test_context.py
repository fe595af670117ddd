"""Named cluster contexts: what is stored, and that every command uses it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.unit.cluster.commands.running import node, run
from tests.unit.fake_node import Reply, written


@pytest.fixture(autouse=True)
def home(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def test_a_stored_cluster_is_used_until_another_one_is_named(home: Path, tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("secret")
    with node(written()) as first, node(written()) as second:
        assert (
            run("context", "add", "one", "--endpoints", first.url, "--token-file", str(token)).exit_code == 0
        )
        assert run("context", "add", "two", "--endpoints", second.url).exit_code == 0
        assert run("kv", "put", "k", "v").exit_code == 0
        assert run("kv", "put", "k", "v", "--context", "two").exit_code == 0
        assert run("context", "use", "two").exit_code == 0
        assert run("kv", "put", "k", "v").exit_code == 0
        assert [len(fake.requests) for fake in (first, second)] == [1, 2]
        assert first.requests[0].headers["authorization"] == "Bearer secret"
        assert "authorization" not in second.requests[0].headers
    file = home / "raftkv" / "contexts.json"
    assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o600, 0o700)


def test_variable_overrides_the_current_context_but_not_a_named_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with node(written()) as stored, node(written()) as other:
        run("context", "add", "stored", "--endpoints", stored.url)
        monkeypatch.setenv("RAFTKV_ENDPOINTS", other.url)
        run("kv", "put", "k", "v")
        run("--context", "stored", "kv", "put", "k", "v")
        assert [len(fake.requests) for fake in (stored, other)] == [1, 1]


def test_context_token_is_not_sent_to_another_address(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("secret")
    run("context", "add", "stored", "--endpoints", "h1:8400", "--token-file", str(token))
    with node(written()) as other:
        run("kv", "put", "k", "v", "--endpoints", other.url)
        run("kv", "put", "k", "v", "--endpoints", other.url, "--context", "stored")  # a node of that cluster
    assert [request.headers.get("authorization") for request in other.requests] == [None, "Bearer secret"]


def test_removed_context_is_no_longer_current() -> None:
    run("context", "add", "one", "--endpoints", "h1:8400")
    assert run("context", "list").stdout.splitlines()[1] == "one\t*\thttp://h1:8400\t-\t-"
    assert run("context", "remove", "one").exit_code == 0
    assert run("context", "list").stdout.splitlines()[1:] == []
    for words in (("context", "use", "one"), ("context", "remove", "one")):
        assert run(*words).exit_code == 3
    assert run("status", "--context", "one").exit_code == 2


def test_invalid_context_is_not_stored(home: Path) -> None:
    for words in (
        ("--endpoints", "http://h:port"),
        ("--endpoints", "h:1", "--token-file", "/nowhere/token"),
        (),
    ):
        assert run("context", "add", "one", *words).exit_code == 2
    assert not home.exists()


def test_options_may_precede_or_follow_the_command() -> None:
    with node(Reply(200, b"value", {"ETag": '"3"'})) as fake:
        for words in (
            ("--endpoints", fake.url, "kv", "get", "k"),
            ("kv", f"--endpoints={fake.url}", "--timeout", "1", "get", "k"),
            ("get", "k", "--endpoints", fake.url),
        ):
            assert run(*words).stdout == "value", words


def test_a_context_follows_a_link_that_is_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    link, temporary = tmp_path / "token", tmp_path / "temporary"
    for name in ("old", "new"):
        (tmp_path / name).write_text(name)
    link.symlink_to("old")
    temporary.mkdir()
    monkeypatch.chdir(temporary)
    with node(written()) as fake:
        run("context", "add", "one", "--endpoints", fake.url, "--token-file", "../token")
        monkeypatch.chdir(tmp_path)
        temporary.rmdir()
        link.unlink()
        link.symlink_to("new")
        run("kv", "put", "k", "v")
    assert fake.requests[0].headers["authorization"] == "Bearer new"


def test_a_context_never_stores_a_file_descriptor(tmp_path: Path) -> None:
    """The shell passes `<(…)` as /dev/fd/63, which the next command can't read."""
    (tmp_path / "token").write_text("secret")
    reader, writer = os.pipe()
    with node(written()) as fake:
        add = ("context", "add", "one", "--endpoints", fake.url, "--token-file")
        with os.fdopen(reader), os.fdopen(writer, "w"), (tmp_path / "token").open() as file:
            assert run(*add, f"/dev/fd/{file.fileno()}").exit_code == 0
            assert run(*add, f"/dev/fd/{reader}").exit_code == 2
        run("kv", "put", "k", "v")
    assert fake.requests[0].headers["authorization"] == "Bearer secret"


@pytest.mark.parametrize("line", ["use one", "list", "list -o json", "add one --endpoints 127.0.0.1:1"])
@pytest.mark.parametrize(
    ("endpoints", "named", "advice"),
    [
        ("127.0.0.1:2", "", "unset RAFTKV_ENDPOINTS"),
        ("ftp://", "", "unset RAFTKV_ENDPOINTS"),
        ("", "two", "unset RAFTKV_CONTEXT"),
        ("127.0.0.1:2", "two", "unset RAFTKV_CONTEXT RAFTKV_ENDPOINTS"),
        ("127.0.0.1:2", "one", None),
        ("127.0.0.1:1", "", None),
        ("", "", None),
    ],
)
def test_an_overridden_context_causes_a_warning(monkeypatch, line, endpoints, named, advice) -> None:
    run("context", "add", "one", "--endpoints", "127.0.0.1:1")
    monkeypatch.setenv("RAFTKV_ENDPOINTS", endpoints)
    monkeypatch.setenv("RAFTKV_CONTEXT", named)
    result = run("context", *line.split())
    assert result.exit_code == 0
    assert f"`{advice}`" in result.stderr if advice else result.stderr == ""
