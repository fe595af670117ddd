"""A revert restores a job without its delay, unless an undo knows that the delay had not ended."""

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


def test_an_undo_restores_a_job_without_its_delay_only_if_it_is_selected_alone(client) -> None:
    client.queue("q").put("now")
    client.queue("q").put("later", delay_s=DELAY_S)
    client.delete_prefix("q/")
    revert = ["kv", "revert", "--undo", str(client.revision()), "--yes"]
    done = run_text(*revert, "--prefix=q/")
    assert (done.returncode, jobs(client, "q")) == (0, [(b"now", "ready")])
    assert f"q/jobs/{2:012}: left alone" in done.stderr
    assert "2 created" in done.stderr
    assert run_text(*revert, f"q/jobs/{2:012}").returncode == 0
    assert jobs(client, "q") == [(b"now", "ready"), (b"later", "ready")]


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


def test_a_revert_restores_a_job_whose_delay_has_ended(client) -> None:
    client.queue("q").put("later", delay_s=DELAY_S)
    before = client.revision()
    client.delete(f"q/taken/{1:012}")
    client.move(f"q/jobs/{1:012}", f"q/dead/{1:012}")
    assert run_text("kv", "revert", "--to-revision", str(before), "--prefix=q/", "--yes").returncode == 0
    assert jobs(client, "q") == [(b"later", "ready")]


def test_an_undo_restores_a_job_whose_delay_had_ended_before_it_was_moved(client) -> None:
    client.queue("q").put("later", delay_s=DELAY_S)
    client.delete(f"q/taken/{1:012}")
    first = client.revision()
    client.move(f"q/jobs/{1:012}", "q/elsewhere")
    undone = run_text("kv", "revert", "--undo", f"{first}-{client.revision()}", "--prefix=q/", "--yes")
    assert (undone.returncode, jobs(client, "q")) == (0, [(b"later", "ready")])


def test_an_undo_that_removes_a_jobs_copy_restores_the_original(client) -> None:
    client.queue("q/old").put("later", delay_s=DELAY_S)
    first = client.revision() + 1
    run_text("kv", "cp", "--prefix", "q/old/", "q/new/")
    client.delete_prefix("q/old/")
    undone = run_text("kv", "revert", "--undo", f"{first}-{client.revision()}", "--prefix=q/", "--yes")
    assert (undone.returncode, jobs(client, "q/old")) == (0, [(b"later", "ready")])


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
