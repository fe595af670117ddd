"""raftkv's files contain keys, values and secrets, so only their owner may read them."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from pathlib import Path

from cluster.local import find_base_port
from tests.cluster.foreground import Up

USUAL_UMASK = 0o022  # lets everyone read new files


def test_written_files_are_unreadable_by_other_users(tmp_path: Path) -> None:
    root = tmp_path / "all"
    root.mkdir(mode=0o700)
    data, port = tmp_path / "data", find_base_port()

    def raftkv(*args: str) -> None:
        environment = {
            **os.environ,
            "RAFTKV_ENDPOINTS": f"http://127.0.0.1:{port}",
            "RAFTKV_TOKEN_FILE": str(data / "admin-token"),
        }
        command = [sys.executable, "-m", "raftkv", *args]
        subprocess.run(command, env=environment, cwd=root, umask=USUAL_UMASK, check=True)

    before = os.umask(USUAL_UMASK)
    try:
        up = Up(
            data, "--nodes", "1", "--auth", "--snapshots", f"file://{root}/store", "--base-port", str(port)
        )
    finally:
        os.umask(before)
    with up:
        up.wait_printed("ready: 1 of 1 nodes")
        raftkv("kv", "put", "a", "secret")
        raftkv("kv", "export", "--file", "exported")
        raftkv("snapshot", "create")
        raftkv("backup", "download", "latest", "downloaded")
        raftkv("token", "create", "ci", "--read", "a", "--out", "token")
        raftkv("certs", "dev", "--out", "certificates", "--member", "n1")
        raftkv("debug", "bundle", "--file", "bundle.tar.gz")
        assert up.interrupt() == 0
    paths = [data, *data.rglob("*"), *root.rglob("*")]
    names = {path.name for path in paths}
    assert {"exported", "downloaded", "token", "ca.key", "bundle.tar.gz", "journal", "objects"} <= names
    open_to_others = [str(path) for path in paths if stat.S_IMODE(path.lstat().st_mode) & 0o077]
    assert not open_to_others
