"""What `raftkv kubernetes recover` does on a member's volume."""

from contextlib import suppress
from pathlib import Path

import pytest

from cluster.kubernetes.agent import Agent
from cluster.kubernetes.volume import VolumeFiles
from cluster.kubernetes.workload import Call
from raftkv.errors import ConfigError, Fatal, JournalLocked
from raftkv.model import Member, Membership
from raftkv.node.data_directory import DataDirectory
from raftkv.node.peers.forming import Persist
from raftkv.storage.encryption import NOT_ENCRYPTED, DiskKeys


def open_node(path, keys=NOT_ENCRYPTED):
    return DataDirectory.open(path, "kv-3", keys, None)


def bootstrap(node):
    instances = (("kv-3", node.stored.identity.instance),)
    node.join_cluster(
        Persist(Membership("ab" * 16, (Member("kv-3", "127.0.0.1:1", "http://127.0.0.1:2"),), instances))
    )


@pytest.fixture
def examine(tmp_path, monkeypatch):
    """Examines the volume of a pod that was scaled down, which needs no network."""
    monkeypatch.setenv("RAFTKV_DATA_DIR", str(tmp_path / "node"))
    return Agent(Call("examine", "kv-3", ("kv-0=127.0.0.1:3,http://127.0.0.1:4",))).run


def test_a_node_starts_only_after_its_hold_is_released(tmp_path):
    files = VolumeFiles(tmp_path / "node")
    files.hold()
    with pytest.raises(Fatal, match="run it again"):
        open_node(tmp_path / "node")
    assert not (tmp_path / "node").exists()
    files.release()
    open_node(tmp_path / "node").close()


@pytest.mark.parametrize("renames", range(4))
def test_a_crash_leaves_the_old_or_the_new_data_and_deletes_neither(tmp_path, monkeypatch, renames):
    files, rename, allowed = VolumeFiles(tmp_path / "node"), Path.rename, iter(range(renames))
    for name in ("node", "before-recovery-1"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "data").write_text(name)
    files.hold()
    (files.begin() / "data").write_text("new")
    with monkeypatch.context() as patch, suppress(StopIteration):
        patch.setattr(Path, "rename", lambda *paths: (next(allowed), rename(*paths)))
        files.commit()
        files.release()
    expected = "new" if renames else "node"
    assert (files.data / "data").read_text() == expected
    assert files.is_held == (renames < 3)
    files.release()
    assert (tmp_path / "node/data").read_text() == expected
    assert {each.read_text() for each in tmp_path.glob("*/data")} == {"before-recovery-1", "node", expected}


def test_each_state_of_a_data_directory_is_recognized(tmp_path, examine):
    assert examine().state == "empty"
    assert not (tmp_path / "node").exists()
    node = open_node(tmp_path / "node")
    assert examine().state == "empty"
    bootstrap(node)
    with pytest.raises(JournalLocked):
        examine()
    node.close()
    assert (examine().state, examine().voters) == ("stopped", ("kv-3",))
    (tmp_path / "node/identity.json").unlink()
    assert examine().state == "damaged"


def test_a_missing_key_is_not_taken_for_damage(tmp_path, examine):
    node = open_node(tmp_path / "node", DiskKeys((bytes(32),), encrypts=True))
    bootstrap(node)
    node.close()
    with pytest.raises(ConfigError):
        examine()


def test_the_reserve_is_freed_for_the_new_data_and_nothing_else_is(tmp_path):
    for name in ("node", "before-recovery-1"):
        node = open_node(tmp_path / name)
        node.reserve.resize(0)
        node.close()
    before, reserved = set(tmp_path.rglob("*.*")), set(tmp_path.rglob("*.reserve"))
    VolumeFiles(tmp_path / "node").begin()
    assert before - set(tmp_path.rglob("*.*")) == reserved != set()
    node = open_node(tmp_path / "node")  # as after a recovery that has failed
    node.reserve.resize(0)
    assert node.reserve.files
    node.close()
