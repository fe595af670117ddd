"""Docker for tests: the machine's daemon if it responds, otherwise a private one.

The private daemon keeps its state in one directory, which is deleted at the end. It leaves the machine's
firewall alone (`--iptables=false`), because Docker's rules would drop what other tests forward; so builds use
the host's network, and published ports go through Docker's proxy. No image is pulled:
scripts/image_build/base-image makes the one that Dockerfiles begin with.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.authorities import download_environment

ROOT = Path(__file__).parents[2]
BUILD_SECONDS_MAX = 2700  # Building the image takes 3 minutes alone, and much longer beside other tests.


class Docker:
    """The Docker CLI, bound to one daemon. `environment` lets a shell reach the same daemon.

    Commands have no timeout, because build times depend on the machine. conftest.py catches hangs.
    """

    def __init__(self, command: str, host: str | None) -> None:
        self.command = command
        self.environment = {**download_environment(), "RAFTKV_DOCKER": command}
        # Put Docker's directory first, so that child processes use the same `docker`.
        self.environment["PATH"] = f"{Path(command).parent}:{os.environ['PATH']}"
        if host is not None:
            self.environment["DOCKER_HOST"] = host

    def run(self, *args: str) -> str:
        return self.shell(self.command, *args)

    def shell(self, *args: str, extra_env: Mapping[str, str] | None = None) -> str:
        """Runs a command against this daemon and returns its stdout. A failure includes all output."""
        result = subprocess.run(
            args,
            cwd=ROOT,
            env={**self.environment, **(extra_env or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, (
            f"{' '.join(args)}: {result.returncode}\n{result.stdout}{result.stderr}"
        )
        return result.stdout

    def is_responding(self) -> bool:
        command = [self.command, "info"]
        return subprocess.run(command, env=self.environment, capture_output=True, check=False).returncode == 0

    def has_image(self, name: str) -> bool:
        return bool(self.run("images", "--quiet", name).strip())

    def build_image(self) -> str:
        """Builds raftkv's image from current Debian packages, since dated snapshots are often unreachable.

        Optimizing would take minutes, and no test of the image measures its speed.
        """
        signal.alarm(BUILD_SECONDS_MAX)  # replaces the timeout of conftest.py
        self.shell("scripts/image", "--newest", extra_env={"CFLAGS": "-O0"})
        return "raftkv:dev"


@contextmanager
def running_docker() -> Iterator[Docker]:
    """Yields a running Docker, starting a daemon if necessary."""
    # Prefer Debian's client. Another one in PATH may lack the build plugin.
    command = shutil.which("docker", path="/usr/bin") or shutil.which("docker")
    if command is None:
        pytest.fail("needs docker: see scripts/requirements/apt")
    existing = Docker(command, os.environ.get("DOCKER_HOST"))
    if existing.is_responding():
        yield existing
        return
    if os.geteuid() != 0:
        pytest.fail("no Docker daemon responds, and only root can start one")
    daemon = shutil.which("dockerd", path=f"{os.environ['PATH']}:/usr/sbin:/sbin")
    missing = [name for name in ("mmdebstrap", "iptables") if shutil.which(name) is None]
    if daemon is None or missing:
        pytest.fail(f"not installed: {', '.join(['dockerd', *missing])}: see scripts/requirements/apt")
    with private_daemon(daemon, command) as docker:
        yield docker


@contextmanager
def private_daemon(daemon: str, command: str) -> Iterator[Docker]:
    directory = Path(tempfile.mkdtemp(prefix="raftkv-docker-", dir="/tmp"))
    docker = Docker(command, f"unix://{directory}/docker.sock")
    args = [f"--data-root={directory}/data", f"--exec-root={directory}/exec", f"--pidfile={directory}/pid"]
    args += [
        f"--host=unix://{directory}/docker.sock",
        "--iptables=false",
        "--bridge=none",
    ]
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            [daemon, *args], stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
        )
    try:
        while not docker.is_responding():
            if process.poll() is not None:
                log_tail = (directory / "log").read_text(errors="replace")[-2000:]
                pytest.fail(f"dockerd does not run on this machine: {log_tail}")
            time.sleep(0.05)
        yield docker
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(timeout=60)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        _unmount_under(directory)
        shutil.rmtree(directory, ignore_errors=True)


def _unmount_under(directory: Path) -> None:
    """Removes the mounts that a killed daemon may have left behind."""
    mounts = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
    for mount in sorted(mounts, reverse=True):
        if mount.startswith(f"{directory}/"):
            subprocess.run(["umount", "--lazy", mount], capture_output=True, check=False)
