"""Folders in `kv cp` and `kv mv`, the metadata of `kv cas`, and the wording of `kv import`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.commands import run_bytes, run_text
from tests.commands.shared_node import KEYS, client, shared_node
from tests.unit.cluster.commands.terminal import on_terminal

__all__ = ["client", "shared_node"]


def created(client) -> str:
    return " ".join(item.key for item in client.list() if item.key not in KEYS)


@pytest.mark.parametrize(
    ("line", "code", "keys", "message"),
    [
        ("mv --into x app/a app/b app/a", 0, "x/a x/b", ""),
        ("cp --into x/ --prefix app", 0, "x/app/a x/app/b", ""),
        ("mv --into x/ --overwrite app/a apple/a", 2, "", "would both become 'x/a'"),
        ("mv --into x/ app/a missing", 3, "", "missing"),
        ("mv --into apple/ app/b app/a", 4, "", "exists"),
        ("mv --into app/ --prefix apple/ app/", 2, "", "overlap"),
        ("mv --into= app/a", 2, "", "empty"),
        ("mv app/a app/b x/", 2, "", "--into"),
        ("mv app/a x/", 2, "", "--into"),
        ("mv --prefix app x", 2, "", "'apple/a' becomes 'xle/a'"),
        ("mv --prefix app x --dry-run", 0, "", "'apple/a' becomes 'xle/a'"),
        ("mv --prefix app x --yes", 0, "x/a x/b xle/a", ""),
        ("cp --prefix apple/ x", 2, "", "add --yes"),
        ("mv --prefix apple x", 0, "x/a", ""),
        ("mv --prefix user: member:", 0, "member:1", ""),
    ],
)
def test_a_script_must_confirm_ambiguous_names(client, line, code, keys, message) -> None:
    done = run_text("kv", *line.split())
    assert (done.returncode, created(client)) == (code, keys)
    assert message in done.stderr if message else done.stderr.startswith("raftkv: to undo")


@pytest.mark.parametrize(
    ("line", "replies", "keys"),
    [
        ("app/a x/", b"y\n", "x/a"),
        ("app/a x/", b"n\ny\n", "x/"),
        ("app/a x/", b"n\nn\n", ""),
        ("app/a x/ --yes", b"", "x/"),
        ("--prefix app x", b"n\n", ""),
    ],
)
def test_a_terminal_is_asked(client, line, replies, keys) -> None:
    on_terminal(lambda: run_bytes("kv", "mv", *line.split(), stdin=replies))
    assert created(client) == keys


@pytest.mark.parametrize(("key", "condition"), [("app/a", "--expected=app/a"), ("new", "--absent")])
def test_cas_sets_the_content_type_and_the_ttl(client, key, condition) -> None:
    run_text("kv", "cas", key, "1", condition, "--content-type=text/plain", "--ttl=1h")
    item = client.get_item(key)
    assert (item.value, item.content_type, bool(item.lease)) == (b"1", "text/plain", True)


def test_an_import_uses_the_singular_on_a_terminal(client) -> None:
    client.put("app/b", "", ttl_s=1000)
    rest = run_bytes("kv", "export", "--prefix=app/", "--with-end").stdout.partition(b"\n")[2]
    rest = re.sub(rb',"expires_in_ms":[0-9]+', b"", rest)  # as in an older export
    done = on_terminal(lambda: run_bytes("kv", "import", "-", stdin=rest))
    assert all(text in done.stderr for text in (b"1 line was", b"lacks 1 line that", b"1 key had"))


@pytest.mark.parametrize("options", [(), ("--force",), ("--dry-run",)])
@pytest.mark.parametrize(
    ("prefix", "key", "merges"),
    [
        ("shop", "db", 1),
        ("eu/v2", "db", 1),
        ("shop/", "db", 0),
        ("shop:", "db", 0),
        ("shop", "/db", 0),
        ("", "db", 0),
    ],
)
def test_a_prefix_that_merges_with_a_name_needs_force(client, options, prefix, key, merges) -> None:
    done = run_bytes("kv", "import", "-", f"--prefix={prefix}", *options, stdin=f"{key}: 1".encode())
    is_rejected = bool(merges) and "--force" not in options
    assert (done.returncode, f"become '{prefix}{key}'" in done.stderr.decode()) == (
        2 * is_rejected,
        is_rejected,
    )
    assert (prefix + key in created(client).split()) != (is_rejected or "--dry-run" in options)


@pytest.mark.parametrize(
    ("value", "needs_shell"),
    [("it's", False), (r"\d$", False), ("it's $5", True), ("a\nb", False), ("a\r\nb", True)],
)
def test_an_env_file_gets_shell_escapes_only_on_request(client, tmp_path, value, needs_shell) -> None:
    client.put("app/a", value)
    for option in ("--format=env", f"--file={tmp_path}/.env"):
        done = run_text("kv", "export", option)
        assert (done.returncode, "--format sh" in done.stderr) == (2 * needs_shell, needs_shell)
    for option in ("--format=sh", f"--file={tmp_path}/.envrc"):
        assert run_text("kv", "export", option).returncode == 0


@pytest.mark.parametrize("value", ["@private", "@@x", "@", "-", "--", ""])
@pytest.mark.parametrize("line", ["kv put -- k", "put k --", "append -- k", "cas --absent -- k"])
def test_a_value_is_literal_after_the_separator(client, tmp_path, monkeypatch, line, value) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "private").write_text("secret")
    assert run_bytes(*line.split(), value, stdin=b"input").returncode == 0
    assert client.get("k").value == value.encode()
    assert run_bytes("diff", "--", "k", value, stdin=b"input").returncode == 0


def test_files_and_stdin_are_read_before_the_separator(client, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("--")
    for line, value in [
        ("put k @file --", b"--"),
        ("cas --expected -- k -", b"input"),
        ("put k @file", b"--"),
        ("cas --expected @file -- k @file", b"@file"),
        ("put -- k", b"input"),
    ]:
        assert (run_bytes(*line.split(), stdin=b"input").returncode, client.get("k").value) == (0, value)


def test_a_job_is_literal_after_the_separator(client) -> None:
    for line in ("queue put q -", "queue put -- q -"):
        run_bytes(*line.split(), stdin=b"input")
    assert [job.value for job in client.queue("q").jobs()] == [b"input", b"-"]


@pytest.mark.parametrize("guess", ["kv get -keys app/", "get app/ --keys-only", "keys app/"])
def test_the_advice_for_listing_keys_prints_only_keys(client, guess) -> None:
    advised = re.search(r"`raftkv ([^`]*)`", run_text(*guess.split()).stderr)[1]
    assert run_text(*advised.replace("PREFIX", "app/").split()).stdout == "app/a\napp/b\n"


@pytest.mark.parametrize(
    ("options", "output", "advice"),
    [((), b"t/a b\nt/\xff\n", b"--null"), (("--null",), b"t/a\nb\0t/a b\0t/\xff\0", b"-o json")],
)
def test_a_name_that_would_be_read_as_another_is_omitted(client, options, output, advice) -> None:
    for key in ("t/a b", "t/a\nb", "t/a\0b", "t/\udcff"):
        client.put(key, "")
    done = run_bytes("kv", "list", "t/", "-o", "name", *options)
    assert (done.returncode, done.stdout, advice in done.stderr) == (1, output, True)


def test_null_needs_the_name_format(client) -> None:
    assert run_text("kv", "list", "--null").returncode == 2


def test_the_documented_pipe_deletes_exactly_the_listed_keys(client) -> None:
    manual = (Path(__file__).parents[2] / "docs/guide/command-line.md").read_text()
    (recipe,) = re.findall(r"(?m)^raftkv kv list .*xargs.*", manual)
    for key in ("tmp/a user:1", "tmp/'b\napp/a"):
        client.put(key, "")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(["sh", "-c", recipe], env=os.environ | {"PATH": path}, check=True)
    assert {item.key for item in client.list()} == KEYS


@pytest.mark.parametrize("line", ["kv put app/a -", "kv cas app/a - --expected app/a", "queue put q -"])
def test_the_empty_output_of_a_failed_command_is_not_stored(client, line) -> None:
    before, done = client.revision(), run_text(*line.split())
    assert (done.returncode, client.revision()) == (2, before)
    assert "pass '' for an empty value" in done.stderr


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("false | put -", b"app/a"),
        ("put - < /dev/null", b"app/a"),
        ("put @<(false)", b"app/a"),
        ("put @<(printf x)", b"x"),
        ("echo | put -", b"\n"),
        ("put - < empty", b""),
        ("put @empty", b""),
        ("put @/dev/null", b""),
        ("false | put ''", b""),
    ],
)
def test_an_empty_value_comes_only_from_a_file_or_an_argument(client, tmp_path, line, value) -> None:
    (tmp_path / "empty").touch()
    script = f'put() {{ "$0" -m raftkv kv put app/a "$@"; }}; {line}'
    done = subprocess.run(
        ["bash", "-c", script, sys.executable], cwd=tmp_path, capture_output=True, check=False
    )
    assert (done.returncode, client.get("app/a").value) == (2 if value == b"app/a" else 0, value)


@pytest.mark.parametrize("line", ["append blank -", "diff blank -", "cas blank x --expected -"])
def test_empty_input_is_accepted_where_it_replaces_nothing(client, line) -> None:
    client.put("blank", "")
    assert run_text("kv", *line.split()).returncode == 0
