"""Large values through the Python client and the command line."""

import hashlib
import io
import json
import subprocess
import sys
import zipfile

import pytest

from cluster.commands.exit_codes import EXIT_PRECONDITION
from cluster.commands.progress import upload_progress
from raftkv.backup.tiered.objects import Objects
from raftkv.client import BadRequest, Client, PreconditionFailed, StreamCut, SyncClient, Unavailable
from raftkv.client.transport.uploads import STREAMED_BYTES_MIN
from raftkv.config.limits import ETCD_VALUE_BYTES_MAX, Limits
from raftkv.errors import CommitTimeout
from tests.contract.conftest import client_of_new_node
from tests.contract.large_values import CLUSTER, LARGE, THREE_PARTS, FaultyBucket, start_large_node
from tests.support.waiting import HANG_S
from tests.unit.cluster.commands.running import run

SHA256 = hashlib.sha256(LARGE).hexdigest()


@pytest.fixture
def bucket():
    return FaultyBucket("file:///store")


@pytest.fixture
def node(bucket):
    with SyncClient("http://127.0.0.1:1") as runner:
        node = runner.run(start_large_node(bucket, Limits()))
        yield node
        runner.run(node.close())


@pytest.fixture
def client(node):
    with SyncClient(f"http://127.0.0.1:{node.api.port}", timeout_s=60, cache_bytes_max=1 << 20) as writer:
        yield writer


@pytest.fixture
def cli(client):
    return lambda *arguments, stdin=None: run(
        *map(str, arguments), "--endpoints", client.endpoints[0], stdin=stdin
    )


class Pipe(io.BytesIO):
    def seekable(self):
        return False


def fail_once(bucket, part, callback=lambda: None):
    class FailOnce:
        def __contains__(self, number):
            if number == part:
                bucket.failing = ()
                callback()
            return number == part

    bucket.failing = FailOnce()


@pytest.mark.parametrize("wrap", [bytes, io.BytesIO, Pipe])
@pytest.mark.parametrize("value", [b"", b"small", LARGE], ids=["empty", "small", "large"])
def test_bytes_files_and_pipes_round_trip(client, wrap, value):
    written = client.put("a b", wrap(value), content_type="image/png")
    assert client.get("a b").value == value
    with client.open("a b") as file:
        assert (file.size, file.revision, file.content_type) == (len(value), written.revision, "image/png")
        assert file.read() == value


def test_the_asynchronous_client_reads_from_any_position(client):
    async def use():
        async with Client(client.endpoints) as other:
            await other.put("a", io.BytesIO(LARGE))
            async with other.open("a") as value:
                value.seek(len(LARGE) - 5)
                return value.sha256, await value.read(100), await value.read(1)

    assert client.run(use()) == (SHA256, LARGE[-5:], b"")


def test_an_open_value_is_an_ordinary_file(client):
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as writer:
        writer.writestr("large", LARGE)
        writer.writestr("note", "hello")
    client.put("a.zip", archive.getvalue())
    with client.open("a.zip") as file, zipfile.ZipFile(file) as opened:
        assert opened.read("note") == b"hello"


def test_lists_watches_and_mirrors_do_not_show_an_empty_value(client):
    client.put("app/a", LARGE)
    client.put("app/b", b"")
    change = next(iter(client.watch(prefix="app/", after=1)))
    for item in (
        next(client.list("app/")),
        next(client.export("app/")),
        client.get_item("app/a"),
        change.item,
    ):
        assert (item.is_large, item.value, item.size, item.sha256) == (True, None, len(LARGE), SHA256)
    with client.mirror("app/") as mirror:
        assert ("a" in mirror.current, mirror.current["b"]) == (True, b"")
        with pytest.raises(ValueError, match="large value"):
            mirror.current.get("a")


def test_a_queue_rejects_a_job_that_it_could_not_return(client):
    with pytest.raises(BadRequest, match="too_large"):
        client.queue("jobs").put(bytes(ETCD_VALUE_BYTES_MAX + 1))
    client.queue("jobs").put(bytes(ETCD_VALUE_BYTES_MAX))
    with client.queue("jobs").take() as job:
        assert len(job.value) == ETCD_VALUE_BYTES_MAX


def test_conditions_apply_to_files(client):
    client.put("a", "first")
    with pytest.raises(PreconditionFailed):
        client.put("a", io.BytesIO(LARGE), if_exists=False)


def test_a_file_is_sent_again_after_a_failure_but_a_pipe_is_not(client, bucket):
    fail_once(bucket, 1)
    client.put("a", io.BytesIO(THREE_PARTS))
    assert client.get("a").value == THREE_PARTS
    fail_once(bucket, 1)
    with pytest.raises(Unavailable, match="store_unavailable"):
        client.put("b", Pipe(THREE_PARTS))
    assert client.get("b", None) is None


def test_the_command_exits_cleanly_if_a_pipe_is_rejected_while_it_is_read(client):
    client.put("a", "first")
    command = [sys.executable, "-m", "raftkv", "put", "a", "--if-absent", "--endpoints", client.endpoints[0]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as put:
        put.stdin.write(b"x" * STREAMED_BYTES_MIN)
        put.stdin.flush()  # The pipe stays open, so the upload's thread blocks in its next read.
        assert put.wait(HANG_S) == EXIT_PRECONDITION, put.stderr.read()


def test_an_upload_is_retried_after_an_unknown_outcome(client, node):
    class File(io.BytesIO):
        ends = 0

        def read(self, size):
            block = super().read(size)
            if self.tell() == len(LARGE) and not self.ends:
                self.ends, node.consensus.commit_error = 1, CommitTimeout("no response")
            return block

    client.put("a", File(LARGE))
    assert (node.consensus.commit_error, client.get_item("a").version) == (None, 1)


@pytest.mark.parametrize("kind", [io.BytesIO, Pipe])
def test_a_failed_file_read_writes_nothing(client, kind):
    class Broken(kind):
        def read(self, size):
            if self.tell() > 2 << 20:
                raise OSError("the disk is broken")
            return super().read(size)

    with pytest.raises(OSError, match="the disk is broken"):
        client.put("a", Broken(THREE_PARTS))
    with pytest.raises(TypeError, match="binary mode"):
        client.put("a", io.StringIO("text"))
    assert client.get("a", None) is None


def test_a_download_continues_with_the_same_revision_after_a_failure(client, bucket):
    client.put("a", THREE_PARTS)
    fail_once(bucket, 2)
    with client.open("a") as file:
        client.put("a", "newer")
        assert file.read() == THREE_PARTS
    assert bucket.failing == ()


def test_a_wrong_digest_fails_the_download(client, bucket, cli, tmp_path):
    client.put("a", LARGE)
    objects = Objects(bucket, CLUSTER)
    [number] = objects.list_parts()
    objects.write(number, LARGE[::-1])
    with pytest.raises(StreamCut, match="digest_mismatch"):
        client.get("a")
    assert cli("kv", "get", "a", "--file", tmp_path / "out").exit_code == 1
    assert not list(tmp_path.iterdir())


# --- the command line --------------------------------------------------------------------------------------


def test_put_and_get_stream_files_and_standard_streams(cli, tmp_path):
    (tmp_path / "in").write_bytes(LARGE)
    assert cli("kv", "put", "a", f"@{tmp_path}/in").exit_code == 0
    assert cli("kv", "put", "b", stdin=LARGE).exit_code == 0
    assert cli("kv", "get", "a", "--file", tmp_path / "out").exit_code == 0
    assert cli("kv", "get", "b").stdout_bytes == (tmp_path / "out").read_bytes() == LARGE


def test_a_terminal_gets_a_progress_bar(monkeypatch, tmp_path):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    (tmp_path / "in").write_bytes(LARGE * 2)
    for file, expected in (
        ((tmp_path / "in").open("rb"), "2.0 MiB of 2.0 MiB"),
        (Pipe(LARGE), "1.0 MiB"),
    ):
        monkeypatch.setenv("TERM", "xterm")
        monkeypatch.setattr(sys, "stderr", Terminal())
        with file, upload_progress(file) as wrapped:
            wrapped.read(len(LARGE) * 2)
        assert expected in sys.stderr.getvalue()


def test_commands_show_size_and_digest(cli, client):
    client.put("a", LARGE)
    for arguments in (
        ("kv", "list"),
        ("kv", "get", "--prefix", "a"),
        ("watch", "a", "--initial", "--count", 1),
    ):
        assert f"{len(LARGE)} bytes, sha256 {SHA256}" in cli(*arguments).stdout
        output = json.loads(cli(*arguments, "-o", "json").stdout)
        assert (output["size"], output["sha256"], "value" in output) == (len(LARGE), SHA256, False)
    for arguments in (("edit", "a"), ("diff", "a", "text")):
        assert "too large" in cli("kv", *arguments).stderr


def test_a_directory_export_round_trips_large_values(cli, client, tmp_path):
    client.put("a", LARGE, content_type="video/mp4")
    client.put("b", "small")
    assert cli("kv", "export", "--format", "dir", "--file", tmp_path / "out").exit_code == 0
    assert "2 unchanged" in cli("kv", "import", tmp_path / "out", "--dry-run").stderr
    assert cli("kv", "import", tmp_path / "out", "--prefix", "copy/").stdout.startswith("2 written")
    assert (client.get("copy/a").value, client.get("copy/a").content_type) == (LARGE, "video/mp4")


@pytest.mark.parametrize("format", ["ndjson", "json", "yaml", "env", "csv"])
def test_other_exports_fail_rather_than_drop_a_large_value(cli, client, tmp_path, format):
    client.put("a", LARGE)
    result = cli("kv", "export", "--format", format, "--file", tmp_path / "out")
    assert (result.exit_code, "--format dir" in result.stderr, list(tmp_path.iterdir())) == (2, True, [])


def test_an_import_rejects_a_line_that_has_only_a_digest(cli, client, tmp_path):
    client.put("a", LARGE)
    (tmp_path / "raw.ndjson").write_bytes(b"".join(client.export_lines()))
    result = cli("kv", "import", tmp_path / "raw.ndjson", "--prefix", "copy/")
    assert (result.exit_code, "Nothing was written" in result.stderr) == (2, True)


def test_without_values_in_the_store_an_import_with_a_huge_file_writes_nothing(tmp_path):
    (tmp_path / "a").write_bytes(b"small")
    (tmp_path / "z").write_bytes(THREE_PARTS)
    with client_of_new_node() as client:
        result = run("kv", "import", str(tmp_path), "--endpoints", client.endpoints[0])
        assert (result.exit_code, "Nothing was written" in result.stderr, list(client.list())) == (
            2,
            True,
            [],
        )
