"""Runs the tests of `k8s.io/apiserver/pkg/storage/etcd3`, each against a fresh node.

They get their server from one package, which `testserver.go` replaces. It runs this module to start a node.
The first build takes about 8 CPU-minutes.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from cluster.local import find_base_port
from tests.support.local_cluster import LocalCluster

MODULE = "k8s.io/apiserver@v0.37.2"
PACKAGE = "pkg/storage/etcd3"
HERE = Path(__file__).resolve().parent


def install(directory: Path) -> None:
    """Works on a copy of the module, because Go allows no overlay in its module cache."""
    source = directory / MODULE
    if not source.exists():
        download = subprocess.check_output(["go", "mod", "download", "-json", MODULE], cwd=directory)
        shutil.copytree(json.loads(download)["Dir"], source)
        subprocess.run(["chmod", "-R", "u+w", source], check=True)
    shutil.copyfile(HERE / "testserver.go", source / PACKAGE / "testserver" / "test_server.go")
    build = ["go", "test", "-c", "-vet=off", "-trimpath", "-o", str(directory / "tests"), f"./{PACKAGE}"]
    subprocess.run(build, cwd=source, check=True)


def run(directory: Path, arguments: Sequence[str]) -> int:
    environment = {**os.environ, "PYTHON": sys.executable, "REPOSITORY": str(HERE.parents[2])}
    command = [str(directory / "tests"), "-test.v", *arguments]
    return subprocess.run(command, cwd=directory / MODULE / PACKAGE, env=environment, check=False).returncode


def serve() -> None:
    """Prints the URL of a new node, and runs it until standard input is closed."""
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-suite-") as data,
        LocalCluster(Path(data), nodes=1, base_port=find_base_port(1)) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        print(cluster.api_url("n1"), flush=True)
        sys.stdin.read()
        if not cluster.alive("n1"):
            sys.exit("\n".join(cluster.last_log_lines("n1")))


if __name__ == "__main__":
    serve()
