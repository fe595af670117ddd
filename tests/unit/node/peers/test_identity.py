"""identity.json is generated once, for an empty disk, and rejected if the disk's owner is uncertain."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from raftkv.errors import ConfigError, Fatal
from raftkv.model import Identity, Member, Membership
from raftkv.node.peers import identity
from raftkv.node.peers.identity import Stored, load_or_create, reconcile, record_founding

INSTANCE = "a" * 32
FOUNDING = Membership("c" * 32, (Member("n1", "h:1", "http://h:2"),), (("n1", INSTANCE),))


def new_instance() -> str:
    return INSTANCE


def created(directory: Path) -> Stored:
    return load_or_create(directory, "n1", generate=new_instance)


def test_an_empty_disk_gets_an_instance_id_once(tmp_path: Path) -> None:
    directory = tmp_path / "new" / "n1"
    first = load_or_create(directory, "n1")
    assert len(first.identity.instance) == 32
    assert first == load_or_create(directory, "n1")
    assert first == Stored(Identity("n1", first.identity.instance, ""), None)


def test_every_disk_gets_a_unique_instance(tmp_path: Path) -> None:
    assert load_or_create(tmp_path / "a", "n1") != load_or_create(tmp_path / "b", "n1")


def test_unrelated_files_do_not_count_as_data(tmp_path: Path) -> None:
    (tmp_path / "node.log").write_text("a log of the supervisor")
    (tmp_path / "journal").mkdir()  # exists, but is empty
    assert created(tmp_path).identity.instance == INSTANCE


@pytest.mark.parametrize("inner", ["journal", "snapshots"])
def test_data_without_an_identity_is_rejected(tmp_path: Path, inner: str) -> None:
    (tmp_path / inner).mkdir()
    (tmp_path / inner / "something").write_bytes(b"")
    with pytest.raises(Fatal, match="identity is lost"):
        created(tmp_path)
    assert not (tmp_path / identity.FILE).exists()


def test_the_founding_survives_a_restart(tmp_path: Path) -> None:
    settled = record_founding(tmp_path, created(tmp_path), FOUNDING)
    assert settled == Stored(Identity("n1", INSTANCE, FOUNDING.cluster), FOUNDING)
    assert created(tmp_path) == settled


def test_a_disk_of_another_name_is_a_configuration_error(tmp_path: Path) -> None:
    created(tmp_path)
    with pytest.raises(ConfigError, match=r"belongs to the node n1.*started as n2"):
        load_or_create(tmp_path, "n2")


def test_any_changed_byte_is_detected(tmp_path: Path) -> None:
    settled = record_founding(tmp_path, created(tmp_path), FOUNDING)
    path = tmp_path / identity.FILE
    original = path.read_bytes()
    for position in range(len(original)):
        changed = bytearray(original)
        changed[position] ^= 1 << position % 8
        path.write_bytes(changed)
        try:
            assert created(tmp_path) == settled, f"byte {position}"  # whitespace, which parses the same
        except Fatal:
            continue


@pytest.mark.parametrize("content", [b"", b"{}", b"null", b"\xff", b'{"format": 1, "name": "n1"}', b"[1]"])
def test_invalid_identity_is_rejected_with_its_path(tmp_path: Path, content: bytes) -> None:
    (tmp_path / identity.FILE).write_bytes(content)
    with pytest.raises(Fatal, match=identity.FILE):
        created(tmp_path)


def test_a_torn_file_is_rejected(tmp_path: Path) -> None:
    created(tmp_path)
    path = tmp_path / identity.FILE
    original = path.read_bytes().rstrip()
    for length in range(len(original)):
        path.write_bytes(original[:length])
        with pytest.raises(Fatal):
            created(tmp_path)


def test_newer_format_is_reported(tmp_path: Path) -> None:
    created(tmp_path)
    path = tmp_path / identity.FILE
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 2}))
    with pytest.raises(Fatal, match="format 2, this release reads format 1"):
        created(tmp_path)


def test_unwritable_disk_stops_the_node_with_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(Fatal, match="can't read or write the identity"):
        created(tmp_path / "file" / "n1")


@pytest.mark.parametrize("call", ["open", "fsync", "rename"])
@pytest.mark.parametrize("nth", [1, 2, 3])
def test_a_write_that_fails_leaves_the_old_identity(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, nth: int
) -> None:
    """Whichever step fails, the file is the complete old one or the complete new one."""
    before = created(tmp_path)
    original = getattr(os, call)
    calls = 0

    def failing(*arguments: object, **options: object) -> object:
        nonlocal calls
        calls += 1
        if calls == nth:
            raise OSError(5, "Input/output error")
        return original(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, call, failing)
        try:
            record_founding(tmp_path, before, FOUNDING)
        except Fatal:
            failed = True
        else:
            failed = False
    assert failed == (calls >= nth)
    after = created(tmp_path)
    assert after in (before, Stored(Identity("n1", INSTANCE, FOUNDING.cluster), FOUNDING))
    assert failed or after != before


@pytest.mark.needs("linux")
def test_the_file_is_synced_before_its_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The content is synced first: a rename that reached the disk earlier would leave an empty identity."""
    steps: list[str] = []
    fsync, rename = os.fsync, os.rename

    def traced_fsync(handle: int) -> None:
        steps.append("sync " + Path(os.readlink(f"/proc/self/fd/{handle}")).name)
        fsync(handle)

    def traced_rename(source: Path, target: Path) -> None:
        steps.append(f"rename {Path(target).name}")
        rename(source, target)

    monkeypatch.setattr(os, "fsync", traced_fsync)
    monkeypatch.setattr(os, "rename", traced_rename)
    created(tmp_path)
    assert steps[:3] == ["sync identity.json.tmp", "rename identity.json", f"sync {tmp_path.name}"]


# --- reconcile: the identity and the journal belong to one node -----------------------------------------


def test_an_unformed_node_has_nothing_to_reconcile(tmp_path: Path) -> None:
    stored = created(tmp_path)
    assert reconcile(tmp_path, stored, None) == stored


def test_crash_between_journal_and_identity_is_repaired(tmp_path: Path) -> None:
    reconciled = reconcile(tmp_path, created(tmp_path), FOUNDING)
    assert reconciled.founding == FOUNDING
    assert created(tmp_path) == reconciled


def test_a_formed_node_without_data_has_lost_its_journal(tmp_path: Path) -> None:
    stored = record_founding(tmp_path, created(tmp_path), FOUNDING)
    with pytest.raises(Fatal, match="no journal and no snapshot"):
        reconcile(tmp_path, stored, None)


def test_a_journal_of_another_node_or_cluster_is_rejected(tmp_path: Path) -> None:
    stored = created(tmp_path)
    foreign = Membership("c" * 32, FOUNDING.members, (("n1", "b" * 32),))
    with pytest.raises(Fatal, match="different nodes"):
        reconcile(tmp_path, stored, foreign)
    settled = record_founding(tmp_path, stored, FOUNDING)
    with pytest.raises(Fatal, match="different nodes"):
        reconcile(tmp_path, settled, Membership("d" * 32, FOUNDING.members, FOUNDING.instances))


def test_a_later_membership_keeps_the_founding(tmp_path: Path) -> None:
    settled = record_founding(tmp_path, created(tmp_path), FOUNDING)
    expanded = Membership(
        FOUNDING.cluster,
        (*FOUNDING.members, Member("n2", "h:3", "http://h:4")),
        (*FOUNDING.instances, ("n2", "b" * 32)),
    )
    assert reconcile(tmp_path, settled, expanded) == settled


def test_a_member_that_was_removed_and_added_again_may_have_a_membership_without_it(tmp_path: Path) -> None:
    """It restarts while its log catches up."""
    settled = record_founding(tmp_path, created(tmp_path), FOUNDING)
    without = Membership(FOUNDING.cluster, (Member("n2", "h:3", "http://h:4"),), (("n2", "b" * 32),))
    assert reconcile(tmp_path, settled, without) == settled


def test_a_repeated_restore_keeps_its_claimant_and_nothing_else(tmp_path: Path) -> None:
    directory = tmp_path / "new" / "n1"
    assert identity.unfinished_claimant(directory) is None
    claimant = identity.begin_restore(directory, [directory])
    (directory / "journal").mkdir()
    identity.adopt(directory, "n1", FOUNDING)
    assert (
        identity.begin_restore(directory, [directory]) == identity.unfinished_claimant(directory) == claimant
    )
    assert os.listdir(directory) == [identity.UNFINISHED]
    adopted = identity.adopt(directory, "n1", FOUNDING)
    identity.end_restore(directory)
    assert adopted == created(directory) == Stored(Identity("n1", INSTANCE, FOUNDING.cluster), FOUNDING)
