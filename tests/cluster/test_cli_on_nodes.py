"""Tests the CLI and the client against real nodes, including while leaders are killed."""

from __future__ import annotations

import base64
import fcntl
import json
import os
import re
import signal
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.client import BadRequest, NotFound, PreconditionFailed, SyncClient
from tests.cluster.commands import run_bytes
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_settled

LINES = 20_000


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("cluster"), base_port=find_base_port()) as cluster:
        cluster.start_all()
        wait_settled(cluster)
        yield cluster
        cluster.stop_all()
        assert [cluster.exit_code(name) for name in cluster.names] == [0, 0, 0]


@pytest.fixture
def client(nodes: LocalCluster) -> Iterator[SyncClient]:
    with SyncClient(nodes.api_urls()) as client:
        yield client


def raftkv(
    nodes: LocalCluster, *arguments: str, stdin: bytes = b"", only: str | None = None
) -> subprocess.CompletedProcess[bytes]:
    endpoints = nodes.api_url(only) if only else ",".join(nodes.api_urls())
    return run_bytes(*arguments, "--endpoints", endpoints, stdin=stdin)


def as_process(
    nodes: LocalCluster, *arguments: str, stdin: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "raftkv", *arguments, "--endpoints", ",".join(nodes.api_urls())]
    return subprocess.run(command, input=stdin, capture_output=True)


def test_value_round_trips_on_every_node(nodes: LocalCluster) -> None:
    value = bytes(range(256)) * 100
    assert as_process(nodes, "kv", "put", "dir/a key", "-", stdin=value).returncode == 0
    for name in nodes.names:
        result = raftkv(nodes, "kv", "get", "dir/a key", only=name)
        assert (result.returncode, result.stdout) == (0, value)
    assert raftkv(nodes, "kv", "get", "nothing here").returncode == 3


def test_arguments_may_be_any_bytes(nodes: LocalCluster) -> None:
    value = bytes(range(1, 256))
    argument = os.fsdecode(value)
    assert as_process(nodes, "kv", "put", "binary", argument).returncode == 0
    assert raftkv(nodes, "kv", "append", "binary", argument).returncode == 0
    assert as_process(nodes, "kv", "get", "binary").stdout == 2 * value
    assert raftkv(nodes, "kv", "cas", "binary", argument, "--expected", 2 * argument).returncode == 0
    document = {"success": [{"get": {"key": "binary"}}]}
    result = raftkv(nodes, "kv", "txn", "-", stdin=json.dumps(document).encode())
    assert base64.b64decode(json.loads(result.stdout)["responses"][0]["base64"]) == value
    assert as_process(nodes, "kv", "put", argument, "a key").returncode == 0
    assert raftkv(nodes, "kv", "get", argument).stdout == b"a key"
    refused = as_process(nodes, "lock", argument, "--", "true")
    assert (refused.returncode, b"is not UTF-8" in refused.stderr) == (2, True)


@pytest.mark.parametrize(("content", "code", "stored"), [(b"head\nrest", 0, b"rest"), (b"head\n", 2, b"old")])
def test_put_stores_what_a_shell_has_left_of_stdin(
    nodes: LocalCluster, tmp_path: Path, content: bytes, code: int, stored: bytes
) -> None:
    (tmp_path / "input").write_bytes(content)
    raftkv(nodes, "kv", "put", "rest", "old")
    words = [sys.executable, "-m", "raftkv", "put", "rest", "-", "--endpoints", ",".join(nodes.api_urls())]
    with (tmp_path / "input").open("rb", buffering=0) as stdin:
        stdin.readline()
        assert subprocess.run(words, stdin=stdin, check=False).returncode == code
    assert raftkv(nodes, "kv", "get", "rest").stdout == stored


def test_failed_condition_exits_with_4_and_keeps_the_value(nodes: LocalCluster) -> None:
    assert raftkv(nodes, "kv", "cas", "cas", "one", "--absent").returncode == 0
    assert raftkv(nodes, "kv", "cas", "cas", "two", "--absent").returncode == 4
    assert raftkv(nodes, "kv", "cas", "cas", "two", "--expected", "other").returncode == 4
    assert raftkv(nodes, "kv", "get", "cas").stdout == b"one"
    assert raftkv(nodes, "kv", "cas", "cas", "two", "--expected", "one").returncode == 0
    assert raftkv(nodes, "kv", "get", "cas").stdout == b"two"


@pytest.mark.parametrize(("operations", "code"), [([], 4), (["get"], 4), (["incr"], 0), (["get", "incr"], 0)])
def test_a_failed_comparison_is_an_error_unless_its_branch_writes(
    nodes: LocalCluster, operations, code
) -> None:
    document = {
        "compare": [{"key": "never", "target": "exists", "op": "==", "value": True}],
        "failure": [{name: {"key": f"else/{name}"}} for name in operations],
    }
    result = raftkv(nodes, "kv", "txn", "-", stdin=json.dumps(document).encode())
    assert (result.returncode, len(json.loads(result.stdout)["responses"])) == (code, len(operations))


def test_append_incr_txn_list_and_del(nodes: LocalCluster) -> None:
    assert raftkv(nodes, "kv", "append", "ops/log", "a").returncode == 0
    assert raftkv(nodes, "kv", "append", "ops/log", "b").returncode == 0
    assert raftkv(nodes, "kv", "get", "ops/log").stdout == b"ab"
    assert raftkv(nodes, "kv", "incr", "ops/n", "5").stdout == b"5\n"
    refused = raftkv(nodes, "kv", "incr", "ops/log")
    assert (refused.returncode, b"not_a_number" in refused.stderr) == (2, True)
    document = {
        "compare": [{"key": "ops/n", "target": "value", "op": "==", "value": "5"}],
        "success": [{"put": {"key": "ops/done", "value": "yes"}}, {"get": {"key": "ops/done"}}],
    }
    result = raftkv(nodes, "kv", "txn", "-", stdin=json.dumps(document).encode())
    assert json.loads(result.stdout)["succeeded"] is True
    listed = raftkv(nodes, "kv", "list", "ops/", "-o", "json")
    assert [json.loads(line)["key"] for line in listed.stdout.splitlines()] == [
        "ops/done",
        "ops/log",
        "ops/n",
    ]
    assert raftkv(nodes, "kv", "del", "ops/n").stdout.endswith(b"deleted 1\n")
    assert raftkv(nodes, "kv", "del", "--prefix", "ops/", "--yes").stdout.endswith(b"deleted 2\n")
    assert raftkv(nodes, "kv", "list", "ops/").stdout.splitlines()[1:] == []


def test_client_supports_every_operation(client: SyncClient) -> None:
    first = client.put("c/a//b ü", b"1", content_type="text/x", if_revision=0)
    assert first.created
    second = client.put("c/a//b ü", b"2", if_revision=first.revision, previous=True)
    assert (second.created, second.previous and second.previous.value) == (False, b"1")
    with pytest.raises(PreconditionFailed) as failed:
        client.put("c/a//b ü", b"3", if_revision=first.revision)
    assert failed.value.current == second.revision
    with pytest.raises(PreconditionFailed):
        client.put("c/a//b ü", b"3", if_exists=False)
    assert client.get("c/a//b ü", min_revision=second.revision).value == b"2"
    assert client.get("c/a//b ü", stale=True, max_staleness_ms=60_000).revision == second.revision
    item = client.get_item("c/a//b ü")
    assert (item.key, item.create_revision, item.mod_revision, item.version) == (
        "c/a//b ü",
        first.revision,
        second.revision,
        2,
    )
    assert client.append("c/log", b"\xff").length == 1
    assert client.incr("c/n", -7).value == -7
    with pytest.raises(BadRequest):
        client.incr("c/log")
    result = client.txn(
        [{"key": "c/n", "target": "exists", "op": "==", "value": True}], [{"incr": {"key": "c/n", "by": 1}}]
    )
    assert (result.succeeded, result.responses[0]["value"]) == (True, -6)
    assert [item.key for item in client.list("c/")] == ["c/a//b ü", "c/log", "c/n"]
    assert [(item.key, item.value) for item in client.list("c/", keys_only=True, limit=1)] == [
        ("c/a//b ü", None)
    ]
    assert [item.key for item in client.list(start="c/l", end="c/n")] == ["c/log"]
    assert [item.value for item in client.export("c/")] == [b"2", b"\xff", b"-6"]
    assert client.delete("c/n", previous=True).previous is not None
    assert client.delete("c/n").deleted == 0
    assert client.delete_prefix("c/").deleted == 2
    with pytest.raises(NotFound):
        client.get("c/log")
    assert client.status()["leader"] in ("n1", "n2", "n3")
    assert len(client.cluster()["members"]) == 3


def test_repeated_idempotency_key_replays_the_response(client: SyncClient) -> None:
    first = client.append("idem", b"x", idempotency_key="once")
    second = client.append("idem", b"x", idempotency_key="once")
    assert (first.replayed, second.replayed) == (False, True)
    assert second.revision == first.revision
    assert client.get("idem").value == b"x"
    with pytest.raises(BadRequest, match="idempotency_mismatch"):
        client.append("idem", b"y", idempotency_key="once")


def test_status_and_snapshots_are_printed(nodes: LocalCluster) -> None:
    result = raftkv(nodes, "status", "-o", "json")
    assert result.returncode == 0
    assert sorted(node["role"] for node in json.loads(result.stdout)["nodes"]) == [
        "follower",
        "follower",
        "leader",
    ]
    created = raftkv(nodes, "snapshot", "create", "-o", "json", "--timeout", "60")
    assert created.returncode == 0, created.stderr
    listed = raftkv(nodes, "snapshot", "list", "-o", "json", only="n1")
    assert json.loads(created.stdout)["id"] in [json.loads(line)["id"] for line in listed.stdout.splitlines()]


def test_every_snapshot_command_works_through_a_node(nodes: LocalCluster, tmp_path: Path) -> None:
    snapshots = []
    for value in "ab":
        assert raftkv(nodes, "kv", "put", "kept", value).returncode == 0
        assert raftkv(nodes, "kv", "get", "kept", only="n2").stdout == value.encode()
        result = raftkv(nodes, "snapshot", "create", "-o", "json", only="n2")
        assert result.returncode == 0, result.stderr
        snapshots.append(json.loads(result.stdout)["id"])
    assert raftkv(nodes, "backup", "verify", snapshots[0], only="n2").returncode == 0
    for name in (snapshots[0], "latest"):
        result = raftkv(nodes, "backup", "download", name, str(tmp_path / "copy"), only="n2")
        assert result.returncode == 0, result.stderr
    store = BackupStore(DirectoryBucket(tmp_path / "copy"))
    copy = PublishedSnapshots(store, *store.clusters())
    assert [manifest.manifest.id for manifest in copy.list()] == snapshots
    inspected = json.loads(raftkv(nodes, "snapshot", "inspect", "latest", "-o", "json", only="n2").stdout)
    assert copy.manifest(snapshots[1]).sha256 == inspected["sha256"]
    assert (
        snapshots[0].encode() in raftkv(nodes, "snapshot", "prune", "--keep", "1", "--yes", only="n2").stdout
    )
    assert (
        raftkv(nodes, "backup", "download", snapshots[0], str(tmp_path / "none"), only="n2").returncode == 3
    )


def test_a_backup_through_any_node_has_the_latest_write(
    nodes: LocalCluster, client: SyncClient, tmp_path: Path
) -> None:
    assert b"give a DIRECTORY" in raftkv(nodes, "backup", "create").stderr
    follower = next(name for name in nodes.names if name != client.status()["leader"])
    revision = client.put("backed-up", "1").revision
    assert raftkv(nodes, "backup", "create", str(tmp_path), only=follower).returncode == 0
    listed = raftkv(nodes, "backup", "list", "--from", tmp_path.as_uri(), "-o", "json")
    assert json.loads(listed.stdout)["restorable"][-1]["to"]["revision"] >= revision


def test_import_reports_rejected_lines_and_writes_the_rest(nodes: LocalCluster) -> None:
    lines = [{"key": "mixed/1", "value": "a"}, {"key": "mixed/2"}, {"key": "mixed/3", "value": "c"}]
    result = raftkv(nodes, "kv", "import", "-", stdin="\n".join(map(json.dumps, lines)).encode())
    assert result.returncode == 2
    assert b"line 2" in result.stderr
    assert b"2 written, 1 refused" in result.stdout
    assert raftkv(nodes, "kv", "list", "mixed/", "--keys-only").stdout.count(b"mixed/") == 2


def test_failed_import_reports_lines_written(nodes: LocalCluster) -> None:
    lines = b'{"key": "broken/1", "value": "a"}\n{"key": "broken/2", "value": "b"}\n{"key": \n'
    result = as_process(nodes, "kv", "import", "-", stdin=lines)
    assert result.returncode == 2
    assert b"failed after 2 lines were written: line 3 is not JSON" in result.stderr
    assert raftkv(nodes, "kv", "list", "broken/", "--keys-only").stdout.count(b"broken/") == 2


def test_interrupted_import_reports_lines_written(nodes: LocalCluster, client: SyncClient) -> None:
    args = ["kv", "import", "-", "--endpoints", nodes.api_url("n1")]
    importing = subprocess.Popen(
        [sys.executable, "-m", "raftkv", *args],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        # A background job would ignore SIGINT.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    assert importing.stdin is not None
    importing.stdin.write(b'{"key": "interrupted", "value": "a"}\n')
    importing.stdin.flush()
    next(iter(client.watch("interrupted", initial=True)))
    importing.send_signal(signal.SIGINT)
    _, output = importing.communicate(timeout=60)
    assert importing.returncode == 1
    assert re.search(b"failed after (0 lines were|1 line was) written: interrupted", output), output


def test_lock_is_released_when_its_process_is_terminated(nodes: LocalCluster, client: SyncClient) -> None:
    """Regression test: the lock stayed held until its lease expired, so a restarted service blocked
    itself."""
    args = ["lock", "ended", "--ttl", "300", "--endpoints", ",".join(nodes.api_urls())]
    with subprocess.Popen([sys.executable, "-m", "raftkv", *args], stdout=subprocess.PIPE) as holding:
        assert holding.stdout is not None
        assert b"is held" in holding.stdout.readline()
        holding.terminate()
        assert holding.wait(timeout=60) == 128 + signal.SIGTERM
    assert client.lock_holder("ended")["token"] is None


COUNTING = """
import signal, time
count = 0
def interrupted(*_):
    global count
    count += 1
signal.signal(signal.SIGINT, interrupted)
for typed in range(1, 6):  # the kernel may make one of two that come at once
    print("ready", flush=True)
    while count < typed:
        time.sleep(0.001)
    time.sleep(0.05)
print("interrupts:", count)
"""


def test_ctrl_c_reaches_a_command_under_a_lock_once(nodes: LocalCluster) -> None:
    """Many programs skip their cleanup on a second SIGINT."""
    args = ["lock", "typed", "--endpoints", ",".join(nodes.api_urls()), "--", sys.executable, "-c", COUNTING]
    terminal, inside = os.openpty()
    holding = subprocess.Popen(
        [sys.executable, "-m", "raftkv", *args],
        stdin=inside,
        stdout=inside,
        stderr=inside,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    os.close(inside)
    output, typed = b"", 0
    with suppress(OSError):  # EIO when the terminal closes
        while piece := os.read(terminal, 1000):
            output += piece
            if output.count(b"ready") > typed:
                os.write(terminal, b"\x03")
                typed += 1
    os.close(terminal)
    assert holding.wait(timeout=60) == 0
    assert b"interrupts: 5" in output


def source(path: Path) -> dict[str, bytes]:
    """Returns an import file of LINES lines, some not valid UTF-8, and the expected store contents."""
    values = {
        f"load/{n:06}": (b"\xff%d" % n if n % 10 == 0 else b"value of line %d" % n) for n in range(LINES)
    }
    with path.open("w") as file:
        for key, value in values.items():
            encoded = (
                {"base64": base64.b64encode(value).decode()}
                if value[:1] == b"\xff"
                else {"value": value.decode()}
            )
            file.write(json.dumps({"key": key, **encoded}) + "\n")
    return values


def test_import_survives_leader_failures_and_all_nodes_agree(nodes: LocalCluster, tmp_path: Path) -> None:
    """Each line is written exactly once, so every key is at version 1. The input is a pipe that holds back
    the next part until a leader was killed, so that the import can't finish early.
    """
    values = source(tmp_path / "load.ndjson")
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    killed = [threading.Event(), threading.Event()]
    feeding = threading.Thread(target=lambda: feed(pipe, tmp_path / "load.ndjson", killed))
    result: list[subprocess.CompletedProcess[bytes]] = []
    loading = threading.Thread(target=lambda: result.append(as_process(nodes, "kv", "import", str(pipe))))
    feeding.start()
    loading.start()
    for part, event in zip((0.2, 0.5), killed, strict=True):
        leader = wait_for_keys(nodes, int(LINES * part), loading)
        assert leader is not None, result
        nodes.kill(leader)
        event.set()
        nodes.wait_leader()
        nodes.start(leader)
        nodes.wait_ready([leader])
    loading.join()
    feeding.join()
    assert result[0].returncode == 0, result[0].stderr
    assert b"%d written in" % LINES in result[0].stdout
    nodes.wait_ready()
    for name in nodes.names:
        exported = raftkv(nodes, "kv", "export", "--no-end", "--prefix", "load/", only=name)
        assert exported.returncode == 0
        items = [json.loads(line) for line in exported.stdout.splitlines()]
        actual = {
            item["key"]: base64.b64decode(item["base64"]) if "base64" in item else item["value"].encode()
            for item in items
        }
        assert actual == values
        assert {item["version"] for item in items} == {1}


def feed(pipe: Path, path: Path, gates: Sequence[threading.Event]) -> None:
    """Writes the lines of `path` to the pipe: two fifths at first, and the same amount after each gate."""
    lines = path.read_text().splitlines(keepends=True)
    share = LINES * 2 // 5
    with pipe.open("w") as file:
        for number, gate in enumerate((*gates, None)):
            file.writelines(lines[number * share : (number + 1) * share])
            file.flush()
            if gate is not None:
                gate.wait(60)


def wait_for_keys(nodes: LocalCluster, keys_min: int, loading: threading.Thread) -> str | None:
    """Returns the leader once it has `keys_min` keys, or None if the load ends first."""
    while loading.is_alive():
        leader = nodes.leader()
        status = nodes.status(leader) if leader else None
        if status is not None and status["keys"] >= keys_min:
            return leader
        time.sleep(0.02)
    return None


def test_export_can_be_imported(nodes: LocalCluster, client: SyncClient, tmp_path: Path) -> None:
    client.put("round/a", b"\x00\xff", content_type="image/png")
    client.put("round/b", "text")
    path = tmp_path / "round.ndjson"
    assert (
        raftkv(nodes, "kv", "export", "--prefix", "round/", "--file", str(path), "--with-end").returncode == 0
    )
    client.delete_prefix("round/")
    assert raftkv(nodes, "kv", "import", str(path)).returncode == 0
    assert client.get("round/a").value == b"\x00\xff"
    assert client.get("round/a").content_type == "image/png"
    assert client.get("round/b").value == b"text"


def test_data_that_import_cannot_restore_is_reported(nodes: LocalCluster, client: SyncClient) -> None:
    client.put("told/a", "1")
    client.put("told/b", "2", ttl_s=600)
    export = raftkv(nodes, "kv", "export", "--prefix", "told/", "--with-end").stdout.splitlines(keepends=True)
    result = raftkv(nodes, "kv", "import", "-", stdin=b"".join(export[1:]))
    assert (result.returncode, result.stdout.partition(b" ")[0]) == (1, b"1")
    assert b"the file lacks 1 line " in result.stderr


def test_paused_leader_delays_a_write_without_failing_it(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    with SyncClient(nodes.api_urls(), timeout_s=30) as client:
        client.put("paused", "before")
        nodes.pause(leader)
        try:
            client.append("paused", " and after")
        finally:
            nodes.resume(leader)
        nodes.wait_ready()
        assert client.get("paused").value == b"before and after"


def test_without_a_majority_writes_are_unavailable_or_unknown(nodes: LocalCluster) -> None:
    leader = nodes.wait_leader()
    followers = [name for name in nodes.names if name != leader]
    for name in followers:
        nodes.pause(name)
    try:
        refused = raftkv(nodes, "kv", "put", "k", "v", "--timeout", "4", only=leader)
        assert refused.returncode in (5, 6)
    finally:
        for name in followers:
            nodes.resume(name)
    nodes.wait_ready()
