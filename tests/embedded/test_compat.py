"""`RAFTKV_COMPAT` brings back the behaviour of an earlier release in commands and nodes."""

import json
from contextlib import closing
from http.client import HTTPConnection

import pytest

from raftkv.client import ClientError
from raftkv.client.compat import VARIABLE, Compat, requested
from raftkv.embedded import Node
from tests.unit.cluster.commands.running import run


@pytest.fixture(params=["", "0.2", "0.1"])
def release(request, monkeypatch):
    monkeypatch.setenv(VARIABLE, request.param)
    return request.param


@pytest.fixture
def kv(raftkv_node):
    return lambda *words, stdin=None: run("kv", *map(str, words), "--endpoints", raftkv_node.url, stdin=stdin)


def test_the_list_never_grows():
    assert [len(requested({VARIABLE: value})) for value in ("", "0.2", "0.2.0", "0.1")] == [0, 5, 5, 7]
    assert len(Compat) == 7


@pytest.mark.parametrize("command", ["status", "serve"])
def test_an_unknown_release_is_rejected(command, monkeypatch):
    monkeypatch.setenv(VARIABLE, "yes")
    result = run(command, "--help")
    assert result.exit_code == 2
    assert "RAFTKV_COMPAT is 'yes'; expected 0.1 or 0.2" in result.stderr


def test_only_0_1_leaves_rows_unquoted(release, kv):
    kv("put", "a", "1\t2")
    result = kv("get", "--prefix", "a")
    assert (result.stdout, result.stderr) == ("a\t1\t2\n" if release == "0.1" else "a\t$'1\\t2'\n", "")


def test_an_import_is_partial_unless_a_flag_says_otherwise(release, kv):
    document = json.dumps({"a": "1", "k" * 4096: "2"}).encode()
    assert kv("import", "-", "--prefix=x/", "--no-partial", stdin=document).exit_code == 2
    assert kv("get", "x/a").stdout == ""
    assert kv("import", "-", "--prefix=x/", stdin=document).exit_code == 2
    assert kv("get", "x/a").stdout == ("1" if release else "")


def test_values_have_no_types(release, kv, raftkv_node):
    kv("import", "-", stdin=b"a: 1\nb: [2]\n")
    assert (raftkv_node.client.get("a").content_type == "application/json") == (not release)
    exported = json.loads(kv("export", "--format=json").stdout)
    assert exported == ({"a": "1", "b": "[2]"} if release else {"a": 1, "b": [2]})


def test_the_name_of_an_export_is_ignored(release, kv, tmp_path):
    kv("put", "a", "1")
    kv("export", "--file", tmp_path / "a.yaml")
    assert (tmp_path / "a.yaml").read_text().startswith('{"key":"a"' if release else "---")


def test_a_node_is_healthy_just_below_its_quota(release, tmp_path):
    with Node(data_dir=tmp_path, quota_bytes=4 << 20) as node:
        for key in "abcd":
            node.client.put(key, bytes((1 << 20) - 1000))
        with pytest.raises(ClientError, match="quota"):
            node.client.put("e", bytes(10_000))
        with closing(HTTPConnection(node.url.removeprefix("http://"))) as connection:
            connection.request("GET", "/health")
            assert connection.getresponse().status == (200 if release else 503)
