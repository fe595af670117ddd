"""`raftkv backup drill` passes nodes that serve the backup, and no others."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from cluster.backups import drill
from cluster.backups.comparison import items_of
from cluster.local import NodeFailed
from raftkv.backup.reading.recovery import Target
from raftkv.client import Item
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.operations import Command, GrantLease, LeasedPut, Put
from raftkv.node import startup
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.wal import Wal
from tests.unit.backup_samples import TERM
from tests.unit.restore.backups import Backup

CONTENT = "n1: every key, value and revision"
FILE_CHECKS = {
    "sha256": "sha256 of the state",
    "keys": "keys",
    "data_bytes": "bytes of keys and records",
    "idempotency_records": "outcomes kept",
    "revision": "revision",
    "state_hash": "state hash",
}


class Scratch:
    """Stands in for the scratch cluster, whose one node serves the backup's state unless a test alters it."""

    names = ("n1",)

    def __init__(self, backup: Backup) -> None:
        self.backup = backup
        self.alter_items: Callable[[list[Item]], list[Item]] = list
        self.alter_status: Callable[[dict], dict | None] = dict
        self.own_command: Command | None = None  # which the node appends to its log
        self.state = "new"

    def failures(self) -> list[str]:
        """Runs a drill, and returns the names of the checks that fail."""
        backup = self.backup
        self.checks = drill.drill(
            backup.source.store.url,
            Target(),
            1,
            backup.directory / "drill",
            keys=(),
            report=backup.lines.append,
        )
        assert self.state == "stopped"  # Only then are the journals complete.
        return [check.name for check in self.checks if not check.ok]

    @contextmanager
    def cluster(self, directory: Path, *, extra_args: list[str], env: dict, **_) -> Iterator[Scratch]:
        self.arguments, self.environment = extra_args, env
        self.machine = machine = self.backup.source.machine(self.backup.last)
        if self.own_command:
            index, now_ms = machine.applied_index + 1, 1_000_000
            with closing(Wal.open(OsDisk(next(directory.glob("**/journal"))))) as wal:
                wal.add(b"\0" + encode_entry(now_ms, [encode(self.own_command)]), index, TERM)
                startup.sync(wal)
            machine.apply(index, now_ms, self.own_command)
            machine.advance(index)
        yield self

    def start_all(self) -> None:
        self.state = "started"

    def wait_ready(self, timeout_s: float) -> None:
        assert self.state == "started"
        self.state = "ready"

    def stop_all(self) -> None:
        self.state = "stopped"

    def api_url(self, name: str) -> str:
        return name

    def status(self, name: str) -> dict | None:
        assert self.state == "ready"
        machine = self.machine
        agreement = {"hash": machine.state_hash.hex()}
        return self.alter_status(
            {"keys": machine.keys, "applied_index": machine.applied_index, "agreement": agreement}
        )

    def export(self) -> list[Item]:
        items = []
        for item in items_of(self.machine.view(b"", None)):
            large = {"size": item.size, "sha256": item.reference.digest.hex()} if item.reference else {}
            revisions = (item.create_revision, item.mod_revision, item.version)
            lease = f"{item.lease:x}" if item.lease else None
            value = None if large else item.value
            items.append(Item(item.key.decode(), value, item.content_type, *revisions, lease, **large))
        return self.alter_items(items)


@pytest.fixture
def scratch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scratch:
    backup = Backup(tmp_path)
    for command in (Put(b"a", b"1"), Put(b"b", b"2"), GrantLease(10**9, 26), LeasedPut(b"c", b"3", lease=26)):
        backup.append(command)
    scratch = Scratch(backup)
    monkeypatch.setattr(drill, "find_base_port", lambda nodes: 1000)
    monkeypatch.setattr(drill, "LocalCluster", scratch.cluster)
    monkeypatch.setattr(drill, "SyncClient", lambda *_, **__: nullcontext(scratch))
    return scratch


@pytest.mark.parametrize("has_values", [False, True])
def test_a_faithful_node_passes_and_gets_a_store_only_for_values(scratch: Scratch, has_values: bool) -> None:
    if has_values:
        scratch.backup.upload(b"large")
    scratch.backup.publish()

    assert scratch.failures() == []
    assert [check.name for check in scratch.checks] == [
        *FILE_CHECKS.values(), "n1: keys", "n1: state hash", CONTENT
    ]  # fmt: skip
    assert ("--snapshots" in scratch.arguments) == has_values
    assert scratch.backup.has_said("compared in")


def test_scratch_nodes_get_the_keys_and_no_other_setting_of_this_machine() -> None:
    environment = drill._scratch_environment([b"\1\2", b"\3"])
    assert {name: value for name, value in environment.items() if value} == {"RAFTKV_BACKUP_KEY": "0102 03"}


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_state_from_the_log_is_compared_with_no_manifest(scratch: Scratch, from_snapshot: bool) -> None:
    if from_snapshot:
        scratch.backup.source.publish(3)
    scratch.backup.source.archive(scratch.backup.last)

    assert scratch.failures() == []
    assert len(scratch.checks) == 3


def test_a_state_from_etcd_is_compared_with_no_manifest() -> None:
    assert not list(
        drill._check_files(SimpleNamespace(snapshot=None, entries=0), SimpleNamespace(manifest=None))
    )


def test_files_that_differ_from_the_manifest_fail(scratch: Scratch, monkeypatch: pytest.MonkeyPatch) -> None:
    restore_from = drill.restore_from

    def restore_wrongly(*arguments):
        recovered, restored = restore_from(*arguments)
        claimed = msgspec.structs.replace(recovered.snapshot, **dict.fromkeys(FILE_CHECKS, -1))
        return replace(recovered, snapshot=claimed), restored

    monkeypatch.setattr(drill, "restore_from", restore_wrongly)
    scratch.backup.publish()
    assert scratch.failures() == list(FILE_CHECKS.values())


@pytest.mark.parametrize(
    ("alter", "found"),
    [
        (lambda items: items[:1], "fewer keys"),
        (lambda items: [*items, replace(items[0], key="z")], "more keys"),
        (lambda items: [replace(items[0], value=b"9"), *items[1:]], "differs under 'a'"),
        (lambda items: [replace(items[0], version=9), *items[1:]], "differs under 'a'"),
        (lambda items: items[:2], "equal"),  # A lease may end at any time.
    ],
)
def test_a_node_with_other_keys_fails(scratch: Scratch, alter, found: str) -> None:
    scratch.backup.publish()
    scratch.alter_items = alter

    assert scratch.failures() == ([] if found == "equal" else [CONTENT])
    assert scratch.checks[-1].found == found


def test_a_node_with_another_count_or_hash_fails(scratch: Scratch) -> None:
    scratch.backup.publish()
    scratch.alter_status = lambda status: status | {"keys": 9, "agreement": {"hash": "00"}}
    assert scratch.failures() == ["n1: keys", "n1: state hash"]


def test_a_node_without_a_status_fails(scratch: Scratch) -> None:
    scratch.backup.publish()
    scratch.alter_status = lambda status: None
    with pytest.raises(NodeFailed, match="n1 does not report its status"):
        scratch.failures()


def test_a_nodes_own_entries_do_not_count_against_it(scratch: Scratch) -> None:
    scratch.backup.publish()
    scratch.own_command = LeasedPut(b"d", b"4", lease=26)
    assert scratch.failures() == []
