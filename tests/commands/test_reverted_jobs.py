"""A revert restores a job with its own delay, or needs --force."""

from __future__ import annotations

import json
import shlex

import pytest

from tests.cluster.commands import run_text
from tests.commands.imports import client, export, shared_node

__all__ = ["client", "shared_node"]

DELAY_S = 3600


def jobs(client, queue: str) -> list[tuple[bytes, str]]:
    return [(job.value, job.state) for job in client.queue(queue).jobs()]


def undo_of(*arguments: str) -> list[str]:
    return shlex.split(json.loads(run_text("kv", *arguments, "-o", "json").stdout)["undo"])[1:]


def needs_force(client, *arguments: str) -> None:
    revision = client.revision()
    for flag in ("--yes", "--dry-run"):
        rejected = run_text(*arguments, flag)
        assert (rejected.returncode, client.revision()) == (2, revision)
        assert "the delay of 1 job" in rejected.stderr
    assert run_text(*arguments, "--yes", "--force").returncode == 0


@pytest.mark.parametrize("how", ["--undo", "--to-revision", "--only-missing --to-revision"])
def test_a_job_is_not_restored_without_its_delay(client, how) -> None:
    client.queue("q").put("now")
    client.queue("q").put("later", delay_s=DELAY_S)
    before = client.revision()
    client.delete_prefix("q/")
    needs_force(client, "kv", "revert", *how.split(), str(before + (how == "--undo")), "--prefix=q/")
    assert jobs(client, "q") == [(b"now", "ready"), (b"later", "ready")]


def test_a_job_is_not_restored_under_the_delay_of_another(client) -> None:
    client.queue("q").put("now")
    before = client.revision()
    client.delete_prefix("q/")
    client.queue("q").put("later", delay_s=DELAY_S)
    needs_force(client, "kv", "revert", "--to-revision", str(before), "--prefix=q/")
    assert jobs(client, "q") == [(b"now", "delayed")]


def test_a_job_that_a_worker_held_is_restored(client) -> None:
    client.queue("q").put("running")
    client.put(f"q/taken/{1:012}", "worker", ttl_s=DELAY_S)
    before = client.revision()
    client.delete_prefix("q/")
    assert run_text("kv", "revert", "--to-revision", str(before), "--prefix=q/", "--yes").returncode == 0
    assert jobs(client, "q") == [(b"running", "ready")]


def test_a_delay_that_has_ended_does_not_stop_the_revert_of_other_keys(client) -> None:
    client.queue("q").put("later", delay_s=DELAY_S)
    before = client.revision()
    client.delete(f"q/taken/{1:012}")
    client.queue("q").put("newer", delay_s=DELAY_S)
    assert run_text("kv", "revert", "--to-revision", str(before), "--prefix=q/", "--yes").returncode == 0
    assert jobs(client, "q") == [(b"later", "ready")]


@pytest.mark.parametrize("option", ["--undo", "--to-revision"])
def test_a_job_is_restored_if_its_delay_still_exists(client, option) -> None:
    client.queue("q").put("later", delay_s=DELAY_S)
    before = client.revision()
    client.delete(f"q/jobs/{1:012}")
    revision = client.revision() if option == "--undo" else before
    assert run_text("kv", "revert", option, str(revision), "--prefix=q/", "--yes").returncode == 0
    assert jobs(client, "q") == [(b"later", "delayed")]


def test_an_undo_restores_a_job_that_waited_for_a_retry(client) -> None:
    client.queue("q").put("failed", delay_s=DELAY_S)
    client.put(f"q/attempts/{1:012}", "1")
    assert run_text(*undo_of("del", "--prefix", "q/", "--yes"), "--yes").returncode == 0
    assert jobs(client, "q") == [(b"failed", "ready")]


def test_a_forced_revert_keeps_the_only_copy_of_a_job(client) -> None:
    client.queue("q").put("later", delay_s=DELAY_S)
    before = client.revision()
    client.delete(f"q/taken/{1:012}")
    client.move(f"q/jobs/{1:012}", f"q/dead/{1:012}")
    needs_force(client, "kv", "revert", "--to-revision", str(before), "--prefix=q/")
    assert jobs(client, "q") == [(b"later", "ready")]


def test_a_forced_undo_that_removes_a_jobs_copy_restores_the_original(client) -> None:
    client.queue("q/old").put("later", delay_s=DELAY_S)
    first = client.revision() + 1
    run_text("kv", "cp", "--prefix", "q/old/", "q/new/")
    client.delete_prefix("q/old/")
    needs_force(client, "kv", "revert", "--undo", f"{first}-{client.revision()}", "--prefix=q/")
    assert jobs(client, "q/old") == [(b"later", "ready")]


def test_the_undo_of_a_revert_restores_a_delayed_job(client) -> None:
    before = client.revision()
    client.queue("q").put("later", delay_s=DELAY_S)
    undo = undo_of("revert", "--to-revision", str(before), "--prefix=q/", "--yes")
    assert (run_text(*undo, "--yes").returncode, jobs(client, "q")) == (0, [(b"later", "delayed")])


def test_the_undo_of_a_copy_removes_its_delay(client) -> None:
    client.queue("app").put("later", delay_s=DELAY_S)
    client.queue("copy").put("own")
    assert run_text(*undo_of("cp", "--prefix", "app/", "copy/", "--overwrite"), "--yes").returncode == 0
    assert jobs(client, "copy") == [(b"own", "ready")]


def test_the_undo_of_an_import_removes_its_delay(client) -> None:
    client.queue("app").put("later", delay_s=DELAY_S)
    export("ndjson")
    assert run_text(*undo_of("import", "in", "--prefix=copy/"), "--yes").returncode == 0
    assert list(client.list("copy/")) == []
