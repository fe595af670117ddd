"""Runs the Compose cluster on a Docker daemon of its own."""

from __future__ import annotations

import json
import secrets
import shutil
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.support.docker import Docker, running_docker
from tests.support.waiting import HANG_S

NAMES = ("n1", "n2", "n3")


def wait_for(what: str, condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + HANG_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{what}: timed out after {HANG_S:g} s"
        time.sleep(0.05)
    return result


def status_of(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=2) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code
    except OSError:
        return 0


@pytest.fixture(scope="module")
def docker() -> Iterator[Docker]:
    with running_docker() as docker:
        yield docker


def inspect(docker: Docker, name: str) -> dict[str, Any]:
    (details,) = json.loads(docker.run("inspect", name))
    assert isinstance(details, dict)
    return details


def wait_healthy(docker: Docker, container: str) -> None:
    def health() -> Any:
        return inspect(docker, container)["State"]["Health"]

    try:
        wait_for(f"{container} healthy", lambda: health()["Status"] == "healthy")
    except AssertionError as error:
        error.add_note(f"its last checks: {health()['Log']}")
        raise


class Compose:
    """The compose file, with a project name and ports that are unique to this test."""

    def __init__(self, docker: Docker, command: Sequence[str]) -> None:
        base = find_base_port(5)
        self.docker = docker
        self.project = f"raftkv-test-{secrets.token_hex(4)}"
        self.ports = {name: base + 10 * number for number, name in enumerate([*NAMES, "prometheus"])}
        self.environment = {
            "COMPOSE_PROJECT_NAME": self.project,
            "RAFTKV_SNAPSHOTS": "",  # the default, even if the checkout has a .env
            "PROMETHEUS_PORT": str(self.ports["prometheus"]),
            **{f"RAFTKV_PORT_{name.upper()}": str(self.ports[name]) for name in NAMES},
        }
        self.args = [
            *command,
            "--file",
            "docker-compose.cluster.yml",
            "--profile",
            "ceph",
            "--profile",
            "monitoring",
        ]

    def run(self, *args: str) -> str:
        return self.docker.shell(*self.args, *args, extra_env=self.environment)

    def build(self, image: str, *args: str, suite: str = "bookworm") -> None:
        if not self.docker.has_image(f"debian:{suite}-slim"):
            self.docker.shell("scripts/image_build/base-image", suite)
        self.docker.run("build", "--network=host", "--tag", image, *args)

    def raftkv(self, *args: str) -> str:
        """Runs `raftkv` in the first node's container."""
        return self.run("exec", "-T", "n1", "raftkv", *args)

    def url(self, name: str) -> str:
        return f"http://127.0.0.1:{self.ports[name]}"

    def urls(self) -> tuple[str, ...]:
        return tuple(self.url(name) for name in NAMES)

    def container(self, name: str) -> str:
        return self.run("ps", "--quiet", name).strip()

    def wait_healthy(self, *names: str) -> None:
        for name in names:
            wait_healthy(self.docker, self.container(name))

    def wait_ready(self) -> None:
        for name in NAMES:
            wait_for(f"{name} ready", lambda name=name: status_of(f"{self.url(name)}/readyz") == 200)

    def pause(self, name: str) -> None:
        """Retries, because runc fails to freeze a container while health checks start and exit."""

        def paused() -> bool:
            try:
                self.run("pause", name)
            except AssertionError as error:
                if "unable to freeze" not in str(error):
                    raise
                return False
            return True

        wait_for(f"{name} paused", paused)

    def leader(self) -> str:
        def current_leader() -> str | None:
            with SyncClient(self.urls()) as client:
                return client.status()["leader"]

        return str(wait_for("leader", current_leader))

    @property
    def network(self) -> str:
        return f"{self.project}_default"


def compose_commands() -> list[str]:
    """Returns the command for Debian's docker-compose, which is 1.29 on Debian 12 and 2 on Debian 13."""
    command = shutil.which("docker-compose", path="/usr/bin") or shutil.which("docker-compose")
    if command is None:
        pytest.fail("needs docker-compose: see scripts/requirements/apt")
    return [command]
