"""What programs of earlier releases rely on, with `RAFTKV_COMPAT` and without."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner
from pysyncobj.batteries import ReplDict

from cluster.commands.coordination.queue import work
from raftkv.embedded import Node
from raftkv.objects import Replica


@pytest.mark.parametrize(("compat", "is_live"), [("", False), ("0.2", True)])
def test_a_result_is_the_stored_value_itself_as_in_0_2(raftkv_node, monkeypatch, compat, is_live) -> None:
    monkeypatch.setenv("RAFTKV_COMPAT", compat)
    with Replica(raftkv_node.client, "app", {"it": (jobs := ReplDict())}):
        assert (jobs.setdefault("a", [], sync=True) is jobs["a"]) == is_live


@pytest.mark.parametrize(
    ("compat", "attempts", "state"), [("0.2", [], "dead"), ("0.1", [], "ready"), ("0.1", [10], "dead")]
)
def test_a_job_is_retried_for_ever_as_in_0_1(raftkv_node, monkeypatch, compat, attempts, state) -> None:
    monkeypatch.setenv("RAFTKV_COMPAT", compat)
    client = raftkv_node.client
    queue = client.queue("mail", backoff_s=0, **dict(zip(["attempts_max"], attempts, strict=False)))
    other = client.queue("post")
    for name, each in (("mail", queue), ("post", other)):
        client.put(f"{name}/attempts/{each.put('a letter'):012}", "9")

    with suppress(KeyError), queue.take():
        raise KeyError
    options = [
        "--count=1",
        "--backoff=0",
        f"--endpoints={raftkv_node.url}",
        *map("--attempts={}".format, attempts),
    ]
    CliRunner().invoke(work, ["post", *options, "--", "false"], catch_exceptions=False)

    assert [(job.state, job.attempts) for job in (*queue.jobs(), *other.jobs())] == [(state, 10)] * 2


def test_a_node_takes_deprecated_settings_with_a_warning(tmp_path: Path, caplog) -> None:
    with Node(data_dir=tmp_path, workers=2) as node:
        assert node.client.put("hello", "world").created
    assert "--workers" in caplog.text
