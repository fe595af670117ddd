"""`docker build .` and Compose build a working image from raftkv's own Dockerfile.

The other tests use `scripts/image`, which on Debian 12 assembles the image without that file's first stage.
To need neither a registry nor Debian's snapshot archive, these builds replace the pinned base image and
packages through the Dockerfile's arguments.
"""

import json
import secrets
import shutil
import signal
import subprocess

import pytest

from raftkv.client import SyncClient
from tests.cluster.compose import NAMES, Compose, compose_commands, docker
from tests.support.docker import BUILD_SECONDS_MAX, ROOT

__all__ = ["docker"]

pytestmark = [pytest.mark.soak, pytest.mark.needs("git history", "compose v2")]

ARGUMENTS = {"BASE": "debian:bookworm-slim", "PACKAGES": "--newest"}


@pytest.fixture(scope="module")
def checkout(docker, tmp_path_factory):
    """A copy of the last commit, with the certificates that this machine trusts for downloads."""
    signal.alarm(BUILD_SECONDS_MAX)
    directory = tmp_path_factory.mktemp("checkout")
    subprocess.run(["git", "clone", "--quiet", ROOT, directory], check=True)
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", directory / "cluster/images/build-ca")
    if not docker.has_image(ARGUMENTS["BASE"]):
        docker.shell("scripts/image_build/base-image")
    return directory


@pytest.fixture
def tag(docker):
    name = f"raftkv-test:{secrets.token_hex(4)}"
    yield name
    if docker.has_image(name):
        docker.run("rmi", "--no-prune", name)  # The next build reuses the layers.


def test_docker_builds_the_compiled_image(docker, checkout, tag):
    signal.alarm(BUILD_SECONDS_MAX)
    arguments = [f"--build-arg={name}={value}" for name, value in ARGUMENTS.items()]
    docker.run("build", "--network=host", *arguments, "--tag", tag, str(checkout))

    program = "import rados, raftkv.system.build; print(raftkv.system.build.BUILD)"
    assert (
        docker.run("run", "--rm", "--network=none", "--entrypoint=python3", tag, "-c", program)
        == "compiled\n"
    )


@pytest.mark.parametrize("source", ["Debian", "conda-forge"])
def test_compose_builds_the_image_and_starts_a_cluster(docker, checkout, tag, source, tmp_path):
    signal.alarm(BUILD_SECONDS_MAX)
    command = compose_commands() if source == "Debian" else [str(ROOT / ".cache/compose/bin/docker-compose")]
    override = tmp_path / "override.json"
    override.write_text(json.dumps({"services": {"n1": {"build": {"network": "host", "args": ARGUMENTS}}}}))
    compose = Compose(docker, command)
    compose.args = [*command, f"--file={checkout}/docker-compose.cluster.yml", f"--file={override}"]
    compose.environment["RAFTKV_IMAGE"] = tag
    try:
        compose.run("up", "--detach", "--build")
        compose.wait_healthy(*NAMES)
        compose.raftkv("kv", "put", "hello", "world")
        with SyncClient(compose.url("n3")) as client:
            assert client.get("hello").value == b"world"
    finally:
        compose.run("down", "--volumes")
