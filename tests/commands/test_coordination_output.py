"""The JSON output of the commands that change leases and queues."""

import json

from click.testing import CliRunner

from cluster.cli import cli
from raftkv.testing import raftkv_node, raftkv_settings

__all__ = ["raftkv_node", "raftkv_settings"]


def run(command: str) -> str:
    result = CliRunner().invoke(cli, command)
    assert result.exit_code == 0, result.output
    return result.stdout


def test_lease_commands_print_json(raftkv_node) -> None:
    granted = json.loads(run("lease grant 10m -o json"))
    lease = granted["id"]
    assert granted["ttl_ms"] == raftkv_node.client.lease(lease)["ttl_ms"]
    raftkv_node.client.put("key", "", lease=lease)
    assert json.loads(run(f"lease keep {lease} -o json")) == {"id": lease}
    assert json.loads(run(f"lease end --yes {lease} -o json")) == {"deleted": 1}


def test_queue_commands_print_json(raftkv_node) -> None:
    assert run("queue put mail first") == ""
    assert json.loads(run("queue put mail second -o json")) == {"id": 2}
    run("queue work mail --count 1 --attempts 1 --ttl 300 -- false")
    assert json.loads(run("queue retry mail --all -o json"))["retried"] == 1
    assert json.loads(run("queue delete --yes mail 1 2 -o json")) == {"deleted": 2}


def test_queue_commands_accept_jobs_with_names(raftkv_node, tmp_path) -> None:
    for name in ("a\0", "film.mp4"):
        raftkv_node.client.put(f"mail/jobs/{name}", "")
    script = f"echo $RAFTKV_JOB_ID >> {tmp_path}/ids; false"
    run(f"queue work mail --count 2 --attempts 1 --ttl 300 -- sh -c '{script}'")
    assert (tmp_path / "ids").read_text() == "film.mp4\n"
    assert "a\\u0000" in run("queue list mail --state dead")
    run("queue retry mail film.mp4")
    assert json.loads(run("queue list mail --state ready -o json"))["id"] == "film.mp4"
    run("queue delete --yes mail film.mp4")
    assert run("queue retry mail --all") == "retried 1\n"


def test_a_name_with_leading_zeros_is_not_taken_for_another_job(raftkv_node) -> None:
    def ready() -> list[int | str]:
        return [job.id for job in raftkv_node.client.queue("mail").jobs("ready")]

    for key in ("dead/0", "dead/007", "jobs/000000000007", "jobs/000000000008"):
        raftkv_node.client.put(f"mail/{key}", "")
    run("queue retry mail --all")
    assert ready() == [0, 7, 8, "007"]
    run("queue delete --yes mail 0 007 08")
    assert ready() == [7]
