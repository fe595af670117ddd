"""`backup revert` restores the large values that the cluster has lost, and rewrites no others."""

import random
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.backup.tiered.objects import PART_BYTES
from raftkv.client import Client, Unavailable
from raftkv.client.responses import transient
from raftkv.embedded import Node
from tests.cluster.commands import run_text
from tests.support.waiting import wait_until

VALUE = random.Random(1).randbytes(PART_BYTES + 100)


@pytest.fixture
def client(tmp_path, monkeypatch):
    store = (tmp_path / "store").as_uri()
    with Node(
        data_dir=tmp_path / "node", snapshots=store, values_in_store=True, value_bytes_max=4096
    ) as node:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)
        wait_until(lambda: (node.client.status()["values"] or {}).get("mode") == "on")
        yield node.client


def save(client, directory) -> list[str]:
    """Takes a backup, and returns the command that reverts to it."""
    assert run_text("backup", "create", str(directory)).returncode == 0
    return ["backup", "revert", "--all", "--yes", f"--from={directory}", f"--to-revision={client.revision()}"]


@pytest.mark.parametrize("lost_part", [0, 1])
def test_a_lost_value_is_restored(client, tmp_path, lost_part: int) -> None:
    client.put("lost", VALUE)
    parts = sorted(tmp_path.glob("store/objects/values.*"))
    intact = client.put("intact", VALUE[:5000]).revision
    revert = save(client, tmp_path / "saved")
    parts[lost_part].unlink()

    assert "0 changed" in run_text(*revert, "--only-missing").stderr
    result = run_text(*revert)

    assert (result.returncode, "1 changed" in result.stderr) == (0, True), result.stderr
    assert (client.get("lost").value == VALUE, client.get("intact").revision) == (True, intact)


def test_a_job_is_restored_without_its_delay_only_with_force(client, tmp_path) -> None:
    client.queue("q").put("later", delay_s=3600)
    revert = save(client, tmp_path / "saved")
    client.delete_prefix("q/")

    assert (run_text(*revert).returncode, list(client.list("q/"))) == (2, [])
    assert run_text(*revert, "--force").returncode == 0
    assert [job.state for job in client.queue("q").jobs()] == ["ready"]


def test_an_undo_from_the_own_store_reads_only_a_named_large_value(client, tmp_path, monkeypatch) -> None:
    client.put("large", VALUE[:5000])
    assert run_text("backup", "create").returncode == 0
    revert = [
        "backup",
        "revert",
        "--yes",
        f"--from={(tmp_path / 'store').as_uri()}",
        f"--to-revision={client.revision()}",
    ]
    client.put("later", "1")
    is_lost = AsyncMock(return_value=False)
    monkeypatch.setattr("cluster.commands.backups.revert._is_lost", is_lost)

    assert ("1 deleted" in run_text(*revert, "--all").stderr, is_lost.call_count) == (True, 0)
    assert (run_text(*revert, "large").returncode, is_lost.call_count) == (0, 1)


def test_other_keys_are_reverted_while_large_values_are_unavailable(client, tmp_path, monkeypatch) -> None:
    client.put("large", VALUE[:5000])
    revert = save(client, tmp_path / "saved")
    client.put("later", "1")
    monkeypatch.setattr(Client, "open", Mock(side_effect=Unavailable(transient("store_unavailable", "down"))))

    result = run_text(*revert)

    assert (result.returncode, "0 changed, 1 deleted" in result.stderr) == (1, True)
    assert list(client.list("later")) == []
    assert "could not check for lost large values" in result.stderr


def test_keys_that_are_written_while_large_values_are_read_are_reverted(
    client, tmp_path, monkeypatch
) -> None:
    client.put("large", VALUE[:5000])
    client.put("busy", "good")
    revert = save(client, tmp_path / "saved")
    client.put("busy", "bad")

    async def is_lost(reader: Client, _key: bytes) -> bool:
        for key in ("busy", "large"):
            await reader.put(key, "worse")
        return True

    monkeypatch.setattr("cluster.commands.backups.revert._is_lost", is_lost)
    result = run_text(*revert)

    assert (result.returncode, "2 changed" in result.stderr) == (0, True), result.stderr
    assert (client.get("busy").value, client.get("large").value) == (b"good", VALUE[:5000])
