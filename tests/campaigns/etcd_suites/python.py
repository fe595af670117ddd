"""The suite of python-etcd3, on three nodes.

It expects etcd's port, members of certain names, and `etcdctl` (Debian's package etcd-client).
"""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
RELEASE = "0.12.0"
# The suite does not work with newer versions of these.
NEEDS = ("protobuf<3.21", "tenacity<7", "hypothesis<5.40", "grpcio", "mock", "six", "pytest", "setuptools<81")
LEFT_OUT = "not test_user_pwd_auth"  # it fails with etcd as well
NAMES = {"pifpaf0": (2379, 2380), "pifpaf1": (22379, 22380), "pifpaf2": (32379, 32380)}
READY_S = 120.0


def install(directory: Path) -> None:
    suite = directory / f"etcd3-{RELEASE}"
    if not suite.exists():
        subprocess.run([sys.executable, "-m", "venv", directory / "venv"], check=True)
        pip = [str(directory / "venv/bin/python"), "-m", "pip", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "install", *NEEDS], check=True)
        source = ("download", "--no-deps", "--no-build-isolation", "--no-binary", ":all:")
        subprocess.run([*pip, *source, "-d", str(directory), f"etcd3=={RELEASE}"], check=True)
        subprocess.run(["tar", "xzf", directory / f"{suite.name}.tar.gz", "-C", directory], check=True)


@contextmanager
def nodes(directory: Path) -> Iterator[None]:
    members = [
        f"--member={name}=127.0.0.1:{raft},http://127.0.0.1:{api}" for name, (api, raft) in NAMES.items()
    ]
    environment = {**os.environ, "RAFTKV_SECRET": secrets.token_hex(32)}
    started = []
    try:
        for name, (api, raft) in NAMES.items():
            where = (f"--data-dir={directory / name}", f"--api=127.0.0.1:{api}", f"--raft=127.0.0.1:{raft}")
            command = [sys.executable, "-m", "raftkv", "serve", "--name", name, *where, *members]
            command.append("--log-level=error")
            started.append(subprocess.Popen(command, cwd=ROOT, env=environment))
        wait_ready()
        yield
    finally:
        for process in started:
            process.terminate()
        for process in started:
            process.wait()


def wait_ready() -> None:
    deadline = time.monotonic() + READY_S
    for api, _ in NAMES.values():
        while True:
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{api}/readyz", timeout=5):
                    break
            except (urllib.error.URLError, OSError):
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)


def run(directory: Path, arguments: Sequence[str]) -> int:
    suite = directory / f"etcd3-{RELEASE}"
    environment = {**os.environ, "ETCDCTL_API": "3", "TEST_ETCD_VERSION": "v3.4.0", "PYTHONPATH": str(suite)}
    command = [str(directory / "venv/bin/python"), "-m", "pytest", "-q", "-W", "ignore", "-k", LEFT_OUT]
    command += ["-c", os.devnull, "--rootdir", ".", *arguments, "tests"]  # without this project's settings
    with tempfile.TemporaryDirectory(prefix="raftkv-suite-") as data, nodes(Path(data)):
        return subprocess.run(command, cwd=suite, env=environment, check=False).returncode
