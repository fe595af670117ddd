"""An import or an export keeps a job with its delay, and replaces no other job."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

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
