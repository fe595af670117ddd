"""Checks with jetcd, etcd's Java client, on each of three nodes.

jetcd publishes no tests, so `JetcdChecks.java` has ours: for watches, locks and elections. ARGUMENTS are
ignored. It needs a JDK and Maven.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from cluster.local import LocalCluster, find_base_port

HERE = Path(__file__).parent
NODES = 3
CLASSPATH = "classpath"  # a file that lists jetcd's jars
LIST_JARS = "org.apache.maven.plugins:maven-dependency-plugin:3.6.1:build-classpath"


def install(directory: Path) -> None:
    options = ["--quiet", "--batch-mode", f"--file={HERE / 'pom.xml'}"]
    subprocess.run(["mvn", *options, LIST_JARS, f"-Dmdep.outputFile={directory / CLASSPATH}"], check=True)


def run(directory: Path, _arguments: Sequence[str]) -> int:
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-suite-") as data,
        LocalCluster(Path(data), nodes=NODES, base_port=find_base_port(NODES)) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        java = ["java", "--class-path", (directory / CLASSPATH).read_text(), str(HERE / "JetcdChecks.java")]
        return subprocess.run([*java, *cluster.api_urls()], check=False).returncode
