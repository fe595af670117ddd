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
    assert json.loads(run(f"lease end {lease} -o json")) == {"deleted": 1}


def test_queue_commands_print_json(raftkv_node) -> None:
    assert run("queue put mail first") == ""
    assert json.loads(run("queue put mail second -o json")) == {"id": 2}
    run("queue work mail --count 1 --attempts 1 --ttl 300 -- false")
    assert json.loads(run("queue retry mail --all -o json"))["retried"] == 1
    assert json.loads(run("queue delete mail 1 2 -o json")) == {"deleted": 2}
