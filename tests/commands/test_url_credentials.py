"""The credentials in a URL reach its proxy, and nothing that is printed or logged."""

from __future__ import annotations

import base64
import json
import logging
import select
import shlex
import socket
import socketserver
import tarfile
import threading
import traceback
from contextlib import suppress
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.access.redaction import Redacting
from raftkv.backup.buckets.rados import Location
from raftkv.client import ClientError, SyncClient
from raftkv.embedded import Node
from raftkv.errors import without_credentials
from raftkv.net.addresses import port_of

SECRET = "hunter2"
KEY = "repos/https://git@example.test"
CREDENTIALS = f"ci:{SECRET} '\"@{SECRET}"


class BasicAuthentication(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        head = self.request.recv(1 << 16)
        if base64.b64encode(CREDENTIALS.encode()) not in head:
            self.request.sendall(b"HTTP/1.0 401 Unauthorized\r\nContent-Length: 0\r\n\r\n")
            return
        with suppress(OSError), socket.create_connection(self.server.node) as node:
            node.sendall(head)
            other = {node: self.request, self.request: node}
            while data := (ready := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                other[ready].sendall(data)


@pytest.fixture(scope="module")
def proxy(tmp_path_factory):
    with (
        Node(data_dir=tmp_path_factory.mktemp("node")) as node,
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), BasicAuthentication) as server,
    ):
        server.node, server.daemon_threads = ("127.0.0.1", port_of(node.url)), True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()


@pytest.fixture
def silent():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def run(line: str, address: str = "", stdin: str = ""):
    words = shlex.split(line) + (["--endpoints", f"{CREDENTIALS}@{address}"] if address else [])
    result = CliRunner().invoke(cli, words, input=stdin, catch_exceptions=False)
    assert SECRET not in result.output
    return result


def test_an_undo_names_its_cluster_and_says_how_to_add_the_credentials(proxy) -> None:
    undo = json.loads(run("kv import - --prefix app/ -o json", proxy, "a: 1").stdout)["undo"]
    assert f"--endpoints http://{proxy}" in undo
    undo = undo.removeprefix("raftkv ") + " --yes"

    assert "USER:PASSWORD@" in run(undo).stderr
    assert run(undo, proxy).exit_code == 0
    assert run("kv list app/ -o json", proxy).stdout.count("app/a") == 0


@pytest.mark.parametrize("line", ["status", "status -o json", "cluster health --json", "doctor"])
def test_reports_query_with_credentials_and_show_none(proxy, line) -> None:
    output = run(line, proxy).output
    assert f"http://{proxy}" in output
    assert "http_401" not in output


def test_a_debug_bundle_has_no_credentials(proxy, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTKV_MIRROR", f"s3://id:{SECRET}@bucket")
    run("debug bundle", proxy)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as bundle:
        text = b"".join(bundle.extractfile(each).read() for each in bundle).decode()
    assert (proxy in text, SECRET in text, "http_401" in text) == (True, False, False)


def test_a_context_keeps_its_credentials_and_lists_none(proxy, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    run("context add prod", proxy)
    assert all(proxy in run(f"context list -o {output}").stdout for output in ("table", "json"))
    assert run("kv put a b --context prod").exit_code == 0


def test_stored_urls_are_printed_as_they_are(proxy) -> None:
    url = "postgres://app:stored@db"
    run(f"kv put {url} {url}", proxy)
    assert run("kv list postgres -o json", proxy).stdout.count(url) == 2


@pytest.mark.parametrize(
    "line",
    [
        "status --endpoints http://ci:{secret}@{address}/path",
        "status --endpoints ci:{secret},{secret}@{address}",
        "status http://ci:{secret}@{address}",
        "kv put a b http://ci:{secret}@{address}",
        "kv import http://ci:{secret}@{address}/a.json --endpoints {address}",
        "kv get a --endpoints http://ci:{secret}€@{address}",
        "kv get a --context=http://ci:{secret}@{address}",
        "kv get a --timeout 0.1s --endpoints http://ci:{secret}@{address}",
        "doctor --snapshots rados://ci:AQ{secret}/{secret}/AAAAAAAAAAAAAAAAAAAA==@pool?conf=/missing",
        "doctor --snapshots rados://ci:{secret}@pool?conf=/missing",
        "doctor --snapshots rados://pool?key={secret}",
        "backup list --from https://id:{secret}/{secret}@{address}",
        "serve --otlp-endpoint grpc://ci:{secret}@{address}",
    ],
)
def test_errors_show_no_credentials(silent, line) -> None:
    result = run(line.format(secret=SECRET, address=silent))
    assert result.exit_code != 0
    assert "No such option" not in result.output


def test_the_client_raises_and_logs_no_credentials(silent, caplog) -> None:
    caplog.set_level(logging.DEBUG, "raftkv.client")
    with SyncClient(f"{CREDENTIALS}@{silent}", timeout_s=0.3) as client, pytest.raises(ClientError) as raised:
        client.put("a", "b")
    error = raised.value
    assert SECRET not in "".join([caplog.text, repr(error.problem), *traceback.format_exception(error)])


@pytest.mark.parametrize(
    "credentials", ["token", ":p", "u:123", "me@example.com:p@ss", "u:it's,", "id:a/b?c#d"]
)
def test_credentials_are_removed_from_every_url_of_a_log_line(credentials) -> None:
    line = 'url=http://{0}a:1,http://b:2,https://{0}[::1]:3/x@y who="me@example.com"'
    record = logging.makeLogRecord({"msg": line.format(f"{credentials}@")})
    assert Redacting(logging.Formatter()).format(record) == line.format("")


@pytest.mark.parametrize(
    "text",
    [
        "file:///a@b",
        "http://a:1/b@c",
        "rados://pool?user=a@b",
        "rados://team@site/prod",
        '{"url":"http://a","who":"b@c"}',
        "s3://a: b@c",
    ],
)
def test_other_at_signs_are_kept(text) -> None:
    assert without_credentials(text, "hidden") == text


@pytest.mark.parametrize("pool", ["team@site", "team:a", "team:a@site"])
def test_a_pool_may_have_any_name(pool) -> None:
    assert Location.parse(f"rados://{pool}/prod", {}) == Location(pool, "prod")


@pytest.mark.parametrize("end", ["AAA==", "A/+==", "A%2FA%3D%3D"])
def test_a_ceph_key_in_a_url_is_hidden_and_stops_no_node(end) -> None:
    location = Location.parse(f"rados://ci:AQ{'A' * 33}{end}@pool/prod", {})
    assert location == Location("ci:REDACTED@pool", "prod")


@pytest.mark.parametrize("line", ["kv mv {0} b", "kv edit {0}/binary", "kv delete --prefix {0}"])
def test_errors_and_prompts_name_the_exact_key(proxy, monkeypatch, line) -> None:
    with SyncClient(f"{CREDENTIALS}@{proxy}") as client:
        client.put(f"{KEY}/binary", b"\xff")
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("cluster.commands.confirmation.sys", terminal)

    result = run(line.format(KEY), proxy, "n\n")
    assert (result.exit_code != 0, KEY in result.stderr) == (True, True)


def test_an_audit_event_names_the_exact_key() -> None:
    record = logging.makeLogRecord({"msg": KEY, "audit_fields": {"target": KEY}})
    assert Redacting(logging.Formatter()).format(record) == KEY


def test_a_node_does_not_quote_the_password_of_a_rejected_member(proxy, silent) -> None:
    result = run(f"member add n2 --peer {silent} --client-url http://ci:{SECRET}@{silent}", proxy)
    assert "more than scheme, host and port" in result.stderr


@pytest.mark.parametrize("line", ["kv export --file ", "kv get a --token-file=", "status --ca-file "])
def test_a_url_in_place_of_a_file_is_quoted_without_credentials(proxy, line) -> None:
    result = run(f"{line}https://ci:{SECRET}@{proxy}/file", proxy)
    assert (result.exit_code != 0, f"https://{proxy}/file" in result.stderr) == (True, True)


def test_a_url_in_a_file_variable_is_quoted_without_credentials(proxy, monkeypatch) -> None:
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", f"https://ci:{SECRET}@{proxy}/file")
    result = run("kv get a", proxy)
    assert (result.exit_code != 0, f"https://{proxy}/file" in result.stderr) == (True, True)
