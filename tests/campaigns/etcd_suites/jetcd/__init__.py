"""Checks with jetcd, etcd's Java client, on each of three nodes.

jetcd publishes no tests, so `JetcdChecks.java` has ours: for watches, locks and elections. ARGUMENTS are
ignored. It needs a JDK and Maven.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from cluster.local import find_base_port
from tests.support.local_cluster import LocalCluster

HERE = Path(__file__).parent
NODES = 3
VERSIONS = ("0.7.7", "0.8.5")
SLOTS = 50  # each node's limit for connections and streams
LIST_JARS = "org.apache.maven.plugins:maven-dependency-plugin:3.6.1:build-classpath"


def install(directory: Path) -> None:
    options = ["--quiet", "--batch-mode", f"--file={HERE / 'pom.xml'}"]
    for version in VERSIONS:
        properties = [f"-Djetcd.version={version}", f"-Dmdep.outputFile={directory / version}.classpath"]
        subprocess.run(["mvn", *options, LIST_JARS, *properties], check=True)


def run(directory: Path, _arguments: Sequence[str]) -> int:
    return int(any(_check(directory, version) for version in VERSIONS))


def _check(directory: Path, version: str) -> int:
    print(f"jetcd {version}", flush=True)
    classpath, flags = (directory / f"{version}.classpath").read_text(), [f"--connections-max={SLOTS}"]
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-suite-") as data,
        LocalCluster(Path(data), nodes=NODES, base_port=find_base_port(NODES), extra_args=flags) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        properties = [f"-Dslots={SLOTS}", f"-Dversion={version}"]
        java = ["java", *properties, "--class-path", classpath, str(HERE / "JetcdChecks.java")]
        return subprocess.run([*java, *cluster.api_urls()], check=False).returncode
