"""An import or an export keeps a job with its delay, and replaces no other job."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest

from raftkv.client import SyncClient
from raftkv.embedded import Node
from raftkv.objects import ReplCounter, Replica
from tests.cluster.commands import run_bytes, run_text
from tests.commands.imports import assert_rejected, client, export, load, shared_node

__all__ = ["client", "shared_node"]

DELAY_S = 3600


def jobs(client, queue: str) -> list[tuple[bytes, str]]:
    return [(job.value, job.state) for job in client.queue(queue).jobs()]


@pytest.mark.parametrize("name", ["in", "-"])
def test_a_partial_import_leaves_out_a_job_whose_id_is_in_use(client, name) -> None:
    for value in ("first", "second"):
        client.queue("app").put(value, delay_s=DELAY_S)
    client.queue("copy").put("own")
    done = run_bytes("kv", "import", name, "--prefix=copy/", stdin=export("ndjson").read_bytes())
    assert (done.returncode, b"another job with this ID" in done.stderr) == (2, True)
    assert jobs(client, "copy") == [(b"own", "ready"), (b"second", "delayed")]


@pytest.mark.parametrize("own", ["jobs", "dead"])
@pytest.mark.parametrize("exported", ["jobs", "dead"])
def test_no_key_of_a_rejected_job_is_written(client, exported, own) -> None:
    for folder in (exported, "attempts", "errors"):
        client.put(f"app/{folder}/{1:012}", "9")
    client.put("copy/last", "1")
    client.put(f"copy/{own}/{1:012}", "own")
    export("ndjson")
    assert load("--prefix=copy/").returncode == 2
    assert [item.value for item in client.list("copy/") if item.key.endswith("01")] == [b"own"]


def test_a_job_and_a_dead_letter_of_one_export_may_share_an_id(client) -> None:
    client.queue("app").put("new")
    client.put(f"app/dead/{1:012}", "old")
    export("ndjson")
    assert [load("--prefix=copy/").returncode for _ in range(2)] == [0, 0]
    assert jobs(client, "copy") == jobs(client, "app")


@pytest.mark.parametrize("others", [0, 3])
def test_a_copy_skips_every_key_of_a_skipped_job(client, others) -> None:
    for _ in range(1 + others):
        client.put(f"from/attempts/{client.queue('from').put('copied'):012}", "9")
    client.queue("copy").put("own")
    assert run_text("kv", "cp", "--prefix", "from/", "copy/", "--skip-existing").returncode == 0
    found = [(job.value, job.attempts) for job in client.queue("copy").jobs()]
    assert found == [(b"own", 0), *[(b"copied", 9)] * others]


def test_a_copy_skips_no_key_that_only_looks_like_a_skipped_jobs(client) -> None:
    for key in ("from/jobs", "from/errors", "copy/jobs"):
        client.put(f"{key}/1736352000001", key)
    assert run_text("kv", "cp", "--prefix", "from/", "copy/", "--skip-existing").returncode == 0
    assert [item.value for item in client.list("copy/")] == [b"from/errors", b"copy/jobs"]


@pytest.mark.parametrize("options", [[], ["--dry-run"]])
@pytest.mark.parametrize("format", ["yaml", "dir"])
def test_a_complete_import_writes_nothing_if_an_id_is_in_use(client, format, options) -> None:
    client.queue("app").put("exported")
    client.queue("copy").put("own")
    export(format)
    assert_rejected(client, "another job with this ID", "--prefix=copy/", *options)


@pytest.mark.parametrize("format", ["ndjson", "dir"])
def test_an_export_can_be_imported_twice(client, format) -> None:
    client.queue("app").put("now")
    client.queue("app").put("later", delay_s=DELAY_S)
    export(format)
    assert [load("--prefix=copy/").returncode for _ in range(2)] == [0, 0]
    assert jobs(client, "copy") == jobs(client, "app")


@pytest.mark.parametrize("format", ["ndjson", "yaml"])
def test_keys_that_only_look_like_jobs_are_overwritten(client, format) -> None:
    names = [f"{folder}/202701081200" for folder in ("jobs", "taken")]
    for name in names:
        client.put(f"app/{name}", "backoff")
        client.put(f"copy/{name}", "old")
    export(format)
    assert load("--prefix=copy/").returncode == 0
    assert [client.get(f"copy/{name}").value for name in names] == [b"backoff"] * 2


@pytest.mark.parametrize("options", [[], ["--no-ttl"]])
def test_an_export_without_times_is_imported_whole(client, options) -> None:
    client.queue("app/q").put("now")
    client.queue("app/q").put("later", delay_s=DELAY_S)
    listed = run_text("kv", "export", "--prefix=app/", "--strip-prefix", "--no-end").stdout
    Path("in").write_text(re.sub(',"expires_in_ms":[0-9]+', "", listed))
    assert load("--prefix=copy/", *options).returncode == 0
    assert jobs(client, "copy/q") == [(b"now", "ready"), (b"later", "ready")]


@pytest.mark.parametrize("options", [[], ["--no-ttl"]])
def test_a_format_without_times_rejects_a_delay(client, options) -> None:
    client.queue("app").put("later", delay_s=DELAY_S)
    done = run_text("kv", "export", "--format=yaml", *options)
    assert (done.returncode, done.stdout) == (2, "")
    assert ("--format ndjson" in done.stderr, "--no-ttl" in done.stderr) == (True, False)


@pytest.mark.parametrize("format", ["ndjson", "dir"])
def test_no_ttl_keeps_a_delay(client, format) -> None:
    client.queue("app").put("later", delay_s=DELAY_S)
    run_text("kv", "export", "--prefix=app/", "--strip-prefix", "--file=in", "--format", format, "--no-ttl")
    assert load("--prefix=copy/", "--no-ttl").returncode == 0
    assert jobs(client, "copy") == [(b"later", "delayed")]


def count(client, times: int) -> int:
    counter = ReplCounter()
    with Replica(client, "app/visits", {"visits": counter}):
        for _ in range(times):
            counter.inc(sync=True)
        return counter.get()


@pytest.mark.parametrize("option", ["--partial", "--no-partial"])
def test_an_import_does_not_mix_two_states_of_a_replicated_object(client, option) -> None:
    count(client, 5)
    export("ndjson")
    assert load(option).returncode == 0  # The object is unchanged.
    count(client, 150)
    rejected = load(option)
    assert (rejected.returncode, "object exists" in rejected.stderr, count(client, 0)) == (2, True, 155)
    assert "delete app/visits/log/, app/visits/checkpoints/ and then this key" in rejected.stderr
    for folder in ("log", "checkpoints"):
        client.delete_prefix(f"app/visits/{folder}/")
        assert load(option).returncode == 2
    client.delete("app/visits/segment")
    assert (load(option).returncode, count(client, 0)) == (0, 5)


def test_a_key_that_only_looks_like_an_objects_is_overwritten(client) -> None:
    client.put("app/anna/segment", "1")
    export("ndjson")
    client.put("app/anna/segment", "2")
    assert (load().returncode, client.get("app/anna/segment").value) == (0, b"1")


@pytest.mark.parametrize("calls", [5, 150])  # with one segment, and with a checkpoint
@pytest.mark.parametrize("how", ["--undo", "--only-missing --to-revision"])
def test_a_revert_does_not_mix_two_logs_of_a_replicated_object(client, how, calls) -> None:
    count(client, calls)
    before = client.put("app/color", "red").revision
    others = sum(not item.key.startswith("app/visits/") for item in client.list("app/"))
    deleted = client.delete_prefix("app/").revision
    count(client, 1)
    revert = ["kv", "revert", "--yes"]
    arguments = [*revert, *how.split(), str(deleted if how == "--undo" else before), "--prefix=app/"]
    done = run_text(*arguments)
    assert (done.returncode, "object has been written" in done.stderr, count(client, 0)) == (0, True, 1)
    assert f"\n{others} created, 0 changed, 0 deleted" in done.stderr
    assert run_text(*revert, "--to-revision", str(before), "--prefix=app/visits/").returncode == 0
    assert (count(client, 0), client.get("app/color").value) == (calls, b"red")


def test_a_healthy_object_does_not_stop_the_return_of_a_deleted_key(client) -> None:
    count(client, 5)
    before = client.put("app/color", "red").revision
    count(client, 150)
    client.delete("app/color")
    done = run_text("kv", "revert", "--only-missing", f"--to-revision={before}", "--prefix=app/", "--yes")
    assert (done.returncode, count(client, 0), client.get("app/color").value) == (0, 155, b"red")


def test_the_undo_of_a_move_keeps_the_only_copy_of_an_object(client) -> None:
    count(client, 150)
    moved = run_text("kv", "mv", "--prefix", "app/visits/", "copy/", "-o", "json")
    count(client, 1)
    revision = client.revision()
    undone = run_text(*shlex.split(json.loads(moved.stdout)["undo"])[1:])
    assert (undone.returncode, "only copy" in undone.stderr, client.revision()) == (2, True, revision)


def test_the_undo_of_an_import_keeps_an_object_that_has_been_used_since(client) -> None:
    count(client, 5)
    export("ndjson")
    client.delete_prefix("app/visits/")
    undo = json.loads(load("-o", "json").stdout)["undo"]
    count(client, 1)
    assert (run_text(*shlex.split(undo)[1:]).returncode, count(client, 0)) == (0, 6)


def test_a_deleted_checkpoint_returns_to_an_object_that_has_been_used_since(client) -> None:
    count(client, 150)
    before = client.revision()
    count(client, 1)
    assert client.delete_prefix("app/visits/checkpoints/").deleted
    done = run_text("kv", "revert", f"--to-revision={before}", "--prefix=app/visits/checkpoints/", "--yes")
    assert (done.returncode, count(client, 0)) == (0, 151)


@pytest.mark.parametrize("command", ["cp", "mv"])
@pytest.mark.parametrize(("source", "destination"), [(3, 5), (150, 5), (5, 150)])
def test_a_copy_skips_an_existing_object_as_a_whole(client, command, source, destination) -> None:
    count(client, source)
    client.put("from/new", "red")
    client.move("app/visits/", "from/visits/", prefix=True)
    count(client, destination)
    before = [item.key for item in client.list("app/visits/")]
    words = ("kv", command, "--prefix", "from/", "app/", "--skip-existing", "-o", "json")
    planned, done = (json.loads(run_text(*words, *extra).stdout) for extra in (["--dry-run"], []))
    assert (planned["keys"], done["keys"], done["skipped"], done["atomic"]) == (
        1,
        1,
        planned["skipped"],
        True,
    )
    assert {item.key for item in client.list("app/visits/")} <= set(before)
    assert (count(client, 0), client.get("app/new").value) == (destination, b"red")


def test_a_copy_skips_no_key_that_only_looks_like_a_skipped_objects(client) -> None:
    for key in ("from/log/000000000001", "from/log/000000000002", "copy/log/000000000002"):
        client.put(key, key[:4])
    assert run_text("kv", "cp", "--prefix", "from/", "copy/", "--skip-existing").returncode == 0
    assert [item.value for item in client.list("copy/")] == [b"from", b"copy"]


def test_a_repeated_move_leaves_a_skipped_job_its_attempts(client) -> None:
    client.put(f"from/attempts/{client.queue('from').put('skipped'):012}", "9")
    client.queue("copy").put("own")
    for _ in range(2):
        assert run_text("kv", "mv", "--prefix", "from/", "copy/", "--skip-existing").returncode == 0
    found = [(job.value, job.attempts) for name in ("from", "copy") for job in client.queue(name).jobs()]
    assert found == [(b"skipped", 9), (b"own", 0)]


def test_a_copy_that_skips_a_job_still_creates_a_missing_counter(client) -> None:
    client.put(f"copy/jobs/{client.queue('from').put('skipped'):012}", "own")
    client.copy("from/", "copy/", prefix=True, existing="skip")
    assert client.get("copy/last").value == client.get("from/last").value


def test_an_atomic_move_skips_the_attempts_of_a_job_whose_id_is_taken_meanwhile(tmp_path) -> None:
    with Node(data_dir=tmp_path) as node, SyncClient(node.url) as client:
        client.put(f"from/attempts/{client.queue('from').put('skipped'):012}", "9")

        def take_the_id(*_: object) -> None:
            if not list(node.client.list("copy/")):
                node.client.queue("copy").put("own")

        client.move("from/", "copy/", prefix=True, existing="skip", on_check=take_the_id)
        found = [(job.value, job.attempts) for name in ("from", "copy") for job in client.queue(name).jobs()]
    assert found == [(b"skipped", 9), (b"own", 0)]
