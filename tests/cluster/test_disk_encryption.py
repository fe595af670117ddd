"""Real nodes turn disk encryption on and off one by one, and rotate their keys."""

from __future__ import annotations

import secrets
from contextlib import suppress
from pathlib import Path

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.cluster.commands import run_text
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import wait_until

VALUE = b"nobody reads this on a disk"


class Nodes(LocalCluster):
    """A cluster whose settings are in a file, which each node reads when it starts."""

    def __init__(self, directory: Path) -> None:
        self.keys_path = directory / "backup-keys"
        self._settings = directory / "node.toml"
        super().__init__(
            directory / "nodes", base_port=find_base_port(), extra_args=("--config", str(self._settings))
        )

    def set_keys(self, *keys: str, encrypts: bool) -> None:
        self.keys_path.write_text("\n".join(keys))
        self.keys_path.chmod(0o600)
        switch = str(encrypts).lower()
        self._settings.write_text(f'backup_key_file = "{self.keys_path}"\nencrypt_data_dir = {switch}\n')

    def restart(self, *names: str) -> None:
        for name in names:
            assert self.stop(name) == 0
            self.start(name)
            self.wait_ready([name])

    def plaintext_files(self, name: str) -> set[str]:
        """Returns the node's files that contain the value in plaintext."""
        found = set()
        for path in filter(Path.is_file, self.node_dir(name).rglob("*")):
            with suppress(FileNotFoundError):  # The running node has deleted it.
                if VALUE in path.read_bytes():
                    found.add(path.parent.name)
        return found

    def disk_key(self, name: str) -> str | None:
        key: str | None = (self.status(name) or {})["disk_key"]
        return key


def test_rolling_encryption_and_key_rotation(tmp_path: Path) -> None:
    old, new = secrets.token_hex(32), secrets.token_hex(32)
    with Nodes(tmp_path) as nodes:
        nodes.set_keys(old, encrypts=False)
        nodes.start_all()
        nodes.wait_ready()
        with SyncClient(nodes.api_urls()) as client:
            client.put("one", VALUE)
            client.create_snapshot()
            wait_until(lambda: "journal" in nodes.plaintext_files("n1"))
            assert nodes.disk_key("n1") is None

            nodes.set_keys(old, encrypts=True)
            nodes.restart(*nodes.names)
            client.put("two", VALUE)
            client.create_snapshot()
            assert [nodes.plaintext_files(name) for name in nodes.names] == [set()] * 3
            first = {nodes.disk_key(name) for name in nodes.names}
            assert len(first - {None}) == 1

            nodes.set_keys(new, old, encrypts=True)
            nodes.restart("n1")
            assert nodes.disk_key("n1") not in first
            nodes.set_keys(new, encrypts=True)  # n1's data no longer needs the old key.
            nodes.restart("n1")
            nodes.stop("n2")
            nodes.start("n2")
            assert nodes.wait_stopped("n2") == 2
            assert "--backup-key-file" in "\n".join(nodes.last_log_lines("n2"))

            nodes.set_keys(new, old, encrypts=False)
            nodes.start("n2")
            nodes.wait_ready(["n2"])
            assert "journal" in nodes.plaintext_files("n2")
            with SyncClient([nodes.api_url("n2")]) as n2_client:
                assert [n2_client.get(key).value for key in ("one", "two")] == [VALUE] * 2
        nodes.stop_all()
        check_commands(nodes, tmp_path)


def check_commands(nodes: Nodes, tmp_path: Path) -> None:
    """Checks that commands access a stopped node's encrypted directory with the key, and fail without."""
    directory = nodes.node_dir("n1")
    keys = ("--backup-key-file", str(nodes.keys_path))
    without = run_text("journal", "verify", str(directory / "journal"))
    assert (without.returncode, "--backup-key-file" in without.stderr) == (1, True), without
    verified = run_text("journal", "verify", str(directory / "journal"), *keys)
    assert (verified.returncode, "verdict       whole" in verified.stdout) == (0, True), verified
    single_member = ("--member", f"n1={nodes.raft_address('n1')},{nodes.api_url('n1')}")
    recovered_dir = tmp_path / "recovered"
    recovered = run_text(
        *("cluster", "recover", "--unsafe", "--from", str(directory), "--data-dir", str(recovered_dir)),
        *(*single_member, *keys, "--encrypt-data-dir"),
    )
    assert recovered.returncode == 0, recovered
    assert not any(VALUE in path.read_bytes() for path in recovered_dir.rglob("*") if path.is_file())
    assert (
        "encrypted with the key"
        in run_text("journal", "inspect", str(recovered_dir / "journal"), *keys).stdout
    )
