"""Each test makes a real node stop, does what its last log line says, and checks that the cluster is whole
again and that nothing is lost."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cluster.private_files import write_private
from raftkv.errors import READMIT
from raftkv.node.rollback_detection import load_witness
from tests.cluster.advice import Operator, operating
from tests.support.volumes import Volume
from tests.support.waiting import wait_until

advice = pytest.mark.advice
soak = pytest.mark.soak


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    """Provides three nodes. Each test breaks n3, and repairs it."""
    with operating(tmp_path_factory.mktemp("advice"), "--snapshot-entries-max", 10, nodes=3) as operator:
        yield operator


@pytest.fixture
def directory(operator: Operator) -> Path:
    """Stops n3 once it depends on a snapshot, and provides its data directory."""
    cluster = operator.cluster
    with operator.client() as client:
        wait_until(lambda: client.put("a", b"") and cluster.status("n3")["journal"]["first_index"] > 1)
    cluster.stop("n3")
    return cluster.node_dir("n3")


def flip_a_bit(pattern: str, offset: int) -> Callable[[Path], None]:
    def damage(directory: Path) -> None:
        path = max(directory.glob(pattern))
        content = bytearray(path.read_bytes())
        content[offset] ^= 1
        path.write_bytes(content)

    return damage


def remove(*names: str) -> Callable[[Path], None]:
    def damage(directory: Path) -> None:
        for path in map(directory.joinpath, names):
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    return damage


@advice("journal_damaged")
@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(flip_a_bit("journal/*.journal", 40), id="a corrupt segment"),
        pytest.param(remove("journal"), id="no journal", marks=soak),
        pytest.param(remove("snapshots"), id="no snapshots", marks=soak),
        pytest.param(remove("journal", "snapshots"), id="only the identity", marks=soak),
        pytest.param(remove("identity.json"), id="no identity", marks=soak),
        pytest.param(flip_a_bit("identity.json", 0), id="a corrupt identity", marks=soak),
    ],
)
def test_a_damaged_node_is_readmitted(
    operator: Operator, directory: Path, damage: Callable[[Path], None]
) -> None:
    damage(directory)
    operator.start_fails("n3", READMIT)
    operator.readmit("n3")
    operator.finds_all_well()


@pytest.mark.parametrize(
    "name", ["journal", pytest.param("snapshots", marks=soak), pytest.param("identity.json", marks=soak)]
)
def test_what_was_moved_away_is_put_back(
    operator: Operator, directory: Path, tmp_path: Path, name: str
) -> None:
    """The start that fails must leave nothing behind that is in the way."""
    shutil.move(directory / name, tmp_path / name)
    operator.start_fails("n3", "estore ")
    if name == "identity.json":
        shutil.move(tmp_path / name, directory / name)
    else:
        shutil.copytree(tmp_path / name, directory / name, dirs_exist_ok=True)
    operator.cluster.start("n3")
    operator.finds_all_well()


@advice("snapshot_damaged")
@soak
def test_a_damaged_snapshot_is_moved_away(operator: Operator, directory: Path, tmp_path: Path) -> None:
    cluster, newest = operator.cluster, max(directory.glob("snapshots/*.manifest")).stem
    flip_a_bit(f"snapshots/{newest}.*.chunk", 20)(directory)
    operator.start_fails("n3", "move the snapshot's files away")
    for path in directory.glob(f"snapshots/{newest}.*"):
        shutil.move(path, tmp_path)
    cluster.start("n3")
    wait_until(lambda: cluster.ready("n3") or not cluster.alive("n3"))
    if not cluster.alive("n3"):  # its journal does not reach back to the older snapshot
        operator.sees_exit("n3", READMIT)
        operator.readmit("n3")
    operator.finds_all_well()


@advice("journal_failed")
@soak
def test_a_directory_that_was_moved_under_a_running_node_is_moved_back(operator: Operator) -> None:
    directory = operator.cluster.node_dir("n3")
    moved = directory.rename(directory.with_name("moved"))
    operator.sees_exit("n3", "If it was moved, move it back")
    assert not directory.exists()
    moved.rename(directory)
    operator.cluster.start("n3")
    operator.finds_all_well()


@advice("identity_refused", "empty_disk", "not_added")
@soak
def test_a_node_with_an_empty_disk_is_readmitted(operator: Operator, directory: Path) -> None:
    cluster = operator.cluster
    shutil.rmtree(directory)
    cluster.joining.discard("n3")
    operator.start_fails(
        "n3", "(raftkv member replace n3, or raftkv init --replace n3) and then start it again"
    )
    operator.run("member", "replace", "n3", "--yes")
    cluster.start("n3")
    operator.finds_all_well()

    cluster.stop("n3")
    shutil.rmtree(directory)
    cluster.joining.add("n3")
    cluster.start("n3")
    operator.sees_logged("n3", "raftkv member replace n3 if it is a member")
    operator.run("member", "replace", "n3", "--yes")
    operator.finds_all_well()


@advice("identity_refused", "unknown_name")
@soak
def test_a_removed_node_is_added_again(operator: Operator) -> None:
    cluster = operator.cluster
    operator.run("member", "remove", "n3", "--yes")
    operator.sees_exit("n3", "To rejoin, add it (raftkv member add n3 …) and start it again")
    addresses = ("--peer", cluster.raft_address("n3"), "--client-url", cluster.api_url("n3"))
    operator.run("member", "add", "n3", *addresses, "--auto-promote")
    cluster.start("n3")
    operator.finds_all_well()


@soak
def test_a_node_on_an_older_copy_is_readmitted(operator: Operator, directory: Path, tmp_path: Path) -> None:
    cluster = operator.cluster
    shutil.copytree(directory, tmp_path / "copy")
    cluster.start("n3")
    operator.finds_all_well()
    status = cluster.status("n3")

    def lowest_mark() -> int:
        return min(load_witness(cluster.node_dir("n2"), status["cluster_id"]).marks.values(), default=0)

    wait_until(lambda: lowest_mark() >= status["commit_index"], "n2 does not record how far n3 has come")
    cluster.stop("n2")
    with operator.client("n1", "n3") as client:
        client.put("missed by n2", b"")
    cluster.kill_all()
    shutil.rmtree(directory)
    shutil.move(tmp_path / "copy", directory)
    cluster.start("n2")
    operator.start_fails("n3", "the data directory is an older copy")
    cluster.stop("n2")
    operator.start_fails("n3", READMIT)  # It remembers without the witness.
    cluster.start("n1")
    cluster.start("n2")
    cluster.wait_ready(["n1", "n2"])
    operator.readmit("n3")
    operator.finds_all_well()
    with operator.client() as client:
        assert client.get("missed by n2") is not None


@advice("config", "journal_locked")
@soak
def test_a_node_on_the_directory_of_another_gets_its_own(operator: Operator, directory: Path) -> None:
    cluster = operator.cluster
    flags = cluster.flags["n3"]
    cluster.flags["n3"] = (*flags, "--data-dir", cluster.node_dir("n1"))
    operator.start_fails("n3", "use --name n1, or another --data-dir")
    cluster.flags["n3"] = (*flags, "--data-dir", cluster.node_dir("n1"), "--name", "n1")
    operator.start_fails("n3", "give this one its own directory")
    cluster.flags["n3"] = flags
    cluster.start("n3")
    operator.finds_all_well()


@pytest.mark.needs("mounts")
@advice("disk_full", "config")
@soak
def test_space_is_freed_and_the_old_key_is_kept_for_a_change_of_keys(tmp_path: Path) -> None:
    with closing(Volume(tmp_path / "volume", 400)) as volume:
        keys = tmp_path / "keys"
        write_private(keys, b"ab" * 32)
        flags = ("--data-dir", volume.path / "data", "--encrypt-data-dir", "--backup-key-file", keys)
        with operating(tmp_path, *flags) as operator:
            operator.cluster.stop("n1")
            keys.write_text("cd" * 32)
            operator.start_fails("n1", "Add that key to the file of --backup-key-file")
            keys.write_text(f"{'cd' * 32}\n{'ab' * 32}")
            shutil.rmtree(volume.path / "data" / "reserve", ignore_errors=True)
            volume.fill()
            operator.start_fails("n1", "Free some space and start the node again")
            volume.delete_foreign_files()
            operator.cluster.start("n1")
            operator.finds_all_well()


@advice("journal_damaged")
@soak
def test_a_single_damaged_node_is_restored_from_its_backup(tmp_path: Path) -> None:
    store = (tmp_path / "store").as_uri()
    with operating(tmp_path, "--snapshots", store) as operator:
        cluster, directory = operator.cluster, operator.cluster.node_dir("n1")
        operator.run("backup", "create")
        cluster.stop("n1")
        flip_a_bit("journal/*.journal", 40)(directory)
        operator.start_fails("n1", "If it has none, restore a backup")
        directory.rename(tmp_path / "damaged")
        member = f"n1={cluster.raft_address('n1')},{cluster.api_url('n1')}"
        operator.run("restore", "--from", store, "--data-dir", directory.parent, "--member", member)
        cluster.start("n1")
        operator.finds_all_well()
