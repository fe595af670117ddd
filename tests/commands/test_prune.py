"""`kv import --prune` makes a prefix match its input, and deletes nothing if that input is unreliable."""

from __future__ import annotations

import json
import os
import secrets

import pytest

from cluster.formats import IMPORT_FORMATS
from raftkv.client.reads import _cut
from raftkv.embedded import Node
from tests.cluster.commands import run_bytes, run_text
from tests.commands.imports import with_prefix

INPUTS = {
    "ndjson": '{"key":"a","json":{"x": 1.10}}\n{"key":"b","base64":"/w==",'
    '"content_type":"application/x-www-form-urlencoded"}\n',
    "json": '{"a": 1.10, "b": [true, null]}',
    "yaml": "a:\nb: [no, yes, off, on, 007, 0x10, 2020-01-01]\n",
    "toml": 'a = 1\nb = "x"\n',
    "env": "a=1\nb='x y'\n",
    "properties": "a=1\nb: \\u00e9\n",
    "csv": "key,value\na,1\nb,\n",
    "consul": '[{"key":"a","flags":0,"value":"MQ=="},{"key":"b","flags":0,"value":null}]',
    "etcd": '{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="},{"key":"Yg=="}]}',
}
MANY = "".join(f"k{number}: x\n" for number in range(10))  # This does not fit into a transaction.


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    limits = {"transaction_operations_max": 8, "content_type_bytes_max": 40, "key_bytes_max": 1024}
    with Node(data_dir=tmp_path_factory.mktemp("node"), **limits) as node:
        yield node


@pytest.fixture
def client(shared_node, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", shared_node.url)
    shared_node.client.delete_prefix("", all=True)
    shared_node.client.put("app/old", "x")
    return shared_node.client


def prune(text: str, *options: str):
    """`app/old` is the only key at first, so most syncs replace all keys."""
    return guarded_prune(text, "--force", *options)


def guarded_prune(text: str, *options: str):
    return run_bytes("kv", "import", "-", "--prune", "--yes", *with_prefix(options), stdin=text.encode())


def names(client) -> list[str]:
    return [item.key.removeprefix("app/") for item in client.list()]


@pytest.mark.parametrize("format", IMPORT_FORMATS)
def test_it_is_atomic_and_a_second_run_writes_nothing(client, format) -> None:
    text, before = INPUTS[format], client.put("apple", "x").revision
    for _ in range(2):
        assert prune(text, "--format", format).returncode == 0
        assert (names(client), client.revision()) == (["a", "b", "apple"], before + 1)
    run_bytes("kv", "import", "-", "--prefix=app/", "--format", format, stdin=text.encode())
    assert prune(text, "--format", format, "--dry-run", "--exit-code").returncode == 0


def test_a_directory_is_pruned_only_if_every_file_is_imported(client, tmp_path) -> None:
    words = ("kv", "import", str(tmp_path), "--prefix=app/", "--prune", "--yes")
    client.put("app/large", "x")
    (tmp_path / ".svn").mkdir()
    (tmp_path / "large").write_bytes(bytes(2 << 20))
    assert run_text(*words, "--dry-run").returncode == 2
    assert (run_text(*words).returncode, names(client)) == (2, ["large", "old"])
    (tmp_path / "large").write_bytes(bytes(1100 << 10))
    os.mkfifo(tmp_path / "pipe")
    assert (run_text(*words).returncode, names(client)) == (2, ["large", "old"])
    (tmp_path / "pipe").unlink()
    preview = run_text(*words, "--dry-run")
    assert (preview.returncode, names(client)) == (0, ["large", "old"]), preview.stderr
    assert (run_text(*words).returncode, names(client)) == (0, ["large"])
    assert run_text(*words).stdout.startswith("written 0  deleted 0  unchanged 1")


@pytest.mark.parametrize(
    ("text", "options", "cause"),
    [
        ("", "", "no keys"),
        ("{}", "", "no keys"),
        ('{".gitkeep": ""}', "", "no keys"),
        ("<<<<<<< HEAD\na=1\n", "--format=properties", "merge conflict"),
        ("key,value\n", "", "no keys"),
        ('{"key":"a","value":"1"}\n{"key":', "", "truncated"),
        ('{"key":"a","op":"incr"}', "", "not a plain key"),
        ('{"key":"a","value":"1","ttl":"5s"}', "", "not a plain key"),
        ('{"key":"a","value":"1","content_type":5}', "", "not text"),
        ('{"key":"a","value":"1","content_type":"bad"}', "--force", "media type"),
        ('{"key":"a","value":"1","content_type":"bad"}', "--force --dry-run", "media type"),
        (MANY + "? " + "k" * 2000 + "\n: x\n", "--force", "key_too_large"),
        ("a: 1\n---\nb: 2\n", "", "--document"),
        ('{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="}],"count":2}', "--format=etcd", "1 of 2"),
        ("app/old: x", "", "--strip-prefix"),
        ('"old ": x', "", "stray spaces"),
        ("key,value\n\x1b[32mold\u200b\x01,x\n", "", "invisible"),
        ("404: Not Found", "", "keeps none"),
        ("a: 1", "--prefix=app", "slash"),
        ("a: 1", "--partial", "--partial"),
        ("a: 1", "--exit-code", "--dry-run"),
    ],
    ids=lambda value: value[:30],
)
def test_unreliable_input_writes_nothing(client, text, options, cause) -> None:
    before = client.revision()
    done = guarded_prune(text, *options.split())
    assert (done.returncode, client.revision()) == (2, before)
    assert cause in done.stderr.decode()


def test_unusual_names_are_accepted_if_they_replace_no_similar_key(client) -> None:
    client.put("app/kept", "x")
    assert (guarded_prune('"app/new ": x\nkept: x').returncode, names(client)) == (0, ["app/new ", "kept"])


def test_a_dry_run_lists_the_drift_except_for_leased_keys(client) -> None:
    client.put("app/session", "x", ttl_s=1000)
    client.put("app/owned", "x", ttl_s=1000)
    before, text = client.put("app/port", "1").revision, "port: 1\nnew: x\nowned: y\n"
    done = prune(text, "--dry-run", "-o", "json")
    changes = [(each["change"], each["key"]) for each in map(json.loads, done.stdout.splitlines())]
    assert changes == [("created", "app/new"), ("deleted", "app/old"), ("changed", "app/port")]
    assert (done.returncode, prune(text, "--dry-run", "--exit-code").returncode, client.revision()) == (
        0,
        4,
        before,
    )
    assert prune(text).returncode == prune(text, "--dry-run", "--exit-code").returncode == 0
    assert client.get("app/session").value == client.get("app/owned").value == b"x"


@pytest.mark.parametrize(("text", "count"), [("a: 1", 1), (MANY, 11)], ids=["atomic", "batch"])
def test_a_concurrent_write_is_kept(client, monkeypatch, text, count) -> None:
    monkeypatch.setattr("cluster.commands.keys.reverting.confirm", lambda *_, yes: client.put("app/old", "y"))
    done = prune(text)
    assert (done.returncode, client.get("app/old").value, len(names(client))) == (4, b"y", count)
    assert b"app/old: left alone" in done.stderr


def test_keys_can_be_replaced_at_a_full_quota(client) -> None:
    assert run_text("quota", "set", "full/", "--keys", "10").returncode == 0
    for text in (MANY, MANY.replace("k0", "other"), MANY.replace("k", "n")):
        assert prune(text, "--prefix=full/").returncode == 0
    before = client.revision()
    assert (prune(MANY + "more: x", "--prefix=full/").returncode, client.revision()) == (2, before)


def test_an_interrupted_export_is_replaced_by_a_listing(client, monkeypatch) -> None:
    async def export(*_):
        yield client.get_item("app/a")
        raise _cut("the node stopped")

    client.put("app/a", "x")
    monkeypatch.setattr("raftkv.client.Client.export", export)
    assert prune("a: x").stdout.startswith(b"written 0  deleted 1  unchanged 1")


@pytest.mark.slow
def test_one_forbidden_key_prevents_all_changes(tmp_path, monkeypatch) -> None:
    admin = f"rkv_{secrets.token_hex(8)}_{secrets.token_hex(32)}"
    with Node(data_dir=tmp_path, auth="tokens", bootstrap_token=admin, transaction_operations_max=8) as node:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)
        monkeypatch.setenv("RAFTKV_TOKEN", admin)
        prune("k0: a\ntheirs: a")
        undo = json.loads(prune("k0: b\ntheirs: b", "-o", "json").stdout)["undo"].split()[1:]
        made = run_text("token", "create", "ci", "--read=app/", "--write=app/k", "-o", "json")
        monkeypatch.setenv("RAFTKV_TOKEN", json.loads(made.stdout)["token"])
        before = run_text("kv", "export", "--prefix=app/").stdout
        for done in (prune("k0: c"), prune(MANY), run_bytes(*undo)):
            assert (done.returncode, b"app/theirs: " in done.stderr, b"atomic" in done.stderr) == (
                2,
                True,
                False,
            )
        assert run_text("kv", "export", "--prefix=app/").stdout == before
        assert prune("k1: c\ntheirs: b").stdout.startswith(b"written 1  deleted 1")
