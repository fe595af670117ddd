"""A rolling restart loses the response of no applied write, whichever HTTP/2 library has sent it.

The programs in `writers/` take a key prefix, a file, and a URL for each concurrent writer. While the file
exists, writer N creates keys under PREFIX + "N/", and prints each with "created" or an error. No writer
retries, or moves to another node.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.client import SyncClient
from tests.support.local_cluster import LocalCluster
from tests.support.needs import find_program
from tests.support.waiting import HANG_S, wait_settled, wait_until

pytestmark = pytest.mark.soak

SOURCES = Path(__file__).with_name("writers")
WRITERS_PER_NODE = 4
LIBRARIES = [
    "httpx",
    "grpc",
    *(pytest.param(name, marks=pytest.mark.needs(name)) for name in ("java", "go", "curl")),
]
# An election that a busy machine causes may leave an outcome unknown, which is not the subject here.
PATIENT = ("--election-timeout-ms-min=2s", "--election-timeout-ms-max=4s", "--heartbeat-ms=400ms")


@pytest.fixture(scope="module", params=["5s", "0"])
def cluster(request, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory, arguments = tmp_path_factory.mktemp("cluster"), ("--drain-seconds", request.param, *PATIENT)
    with LocalCluster(directory, base_port=find_base_port(), tls=True, extra_args=arguments) as cluster:
        cluster.start_all()
        wait_settled(cluster)
        yield cluster


def command_of(library: str, directory: Path) -> list:
    if library == "go":
        subprocess.run([find_program("go"), "build", "-o", directory / "go", SOURCES / "main.go"], check=True)
        return [directory / "go"]
    if library == "java":
        return [find_program("java"), SOURCES / "Writers.java"]
    return [sys.executable, SOURCES / "writers.py", library]


def wait_for_writes(output: Path, writers: set[int]) -> None:
    """Waits until each of `writers` has created another key over HTTP/2."""
    start = output.read_text().count("\n")

    def have_written() -> bool:
        lines = output.read_text().splitlines()[start:]
        return writers <= {int(line.split("/")[1]) for line in lines if line.endswith(" created")}

    wait_until(have_written, f"no writes succeed: see {output}")


@pytest.mark.parametrize("library", LIBRARIES)
def test_every_applied_write_gets_its_response(cluster: LocalCluster, library: str, tmp_path: Path) -> None:
    urls, running, output = cluster.api_urls() * WRITERS_PER_NODE, tmp_path / "running", tmp_path / "output"
    command = [*command_of(library, tmp_path), f"{library}/", running, *urls]
    env = {"PATH": os.environ["PATH"], "SSL_CERT_FILE": str(cluster.tls_dir / "ca.pem")}
    running.touch()
    with output.open("w") as file, subprocess.Popen(command, stdout=file, env=env) as process:
        try:
            for node in cluster.names:
                wait_for_writes(output, {n for n, url in enumerate(urls) if url == cluster.api_url(node)})
                cluster.terminate(node)
                assert cluster.wait_stopped(node) == 0
                cluster.start(node)
                wait_settled(cluster)
            running.unlink()
            assert process.wait(HANG_S) == 0
        finally:
            process.kill()

    outcomes = dict(line.split(" ", 1) for line in output.read_text().splitlines())
    created = {key for key, outcome in outcomes.items() if outcome.startswith("created")}
    with SyncClient(cluster.api_urls(), tls=cluster.client_tls) as client:
        applied = {item.key for item in client.list(f"{library}/")}
    print(f"{library}: {len(applied)} writes applied, {len(applied - created)} responses lost")
    assert created <= applied
    assert {key: outcomes.get(key) for key in applied - created} == {}
