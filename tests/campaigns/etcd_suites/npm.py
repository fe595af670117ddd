"""The suite of the npm package etcd3, on one node with TLS."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from cluster.local import find_base_port
from raftkv.api.etcd.services.maintenance import VERSION
from tests.support.local_cluster import LocalCluster

# Later releases of etcd3 are published without their tests.
PACKAGES = ("etcd3@1.0.2", "mocha@8", "chai@4", "chai-as-promised@7", "chai-subset@1", "sinon@9")
TESTS = "node_modules/etcd3/lib/src/test"
LEFT_OUT = "unsubscribes while the connection is established"  # it fails with etcd as well
CERTIFICATES = {
    "ca.pem": "certs/ca.crt",
    "n1.pem": "certs/etcd0.localhost.crt",
    "n1.key": "private/etcd0.localhost.key",
}


def install(directory: Path) -> None:
    if not (directory / TESTS).exists():
        options = ["--prefix", str(directory), "--ignore-scripts", "--no-audit", "--no-fund"]
        subprocess.run(["npm", "install", *options, *PACKAGES], check=True)
    package = directory / "node_modules" / "etcd3"
    # The tests expect it there.
    shutil.copytree(package / "proto", package / "lib" / "proto", dirs_exist_ok=True)


def run(directory: Path, arguments: Sequence[str]) -> int:
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-suite-") as data,
        LocalCluster(Path(data), nodes=1, base_port=find_base_port(1), tls=True) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        for source, name in CERTIFICATES.items():
            target = directory / TESTS / "certs" / name
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(cluster.tls_dir / source, target)
        environment = {**os.environ, "ETCD_ADDR": f"127.0.0.1:{cluster.base_port}", "ETCD_VERSION": VERSION}
        mocha = ["node_modules/.bin/mocha", "--exit", "--timeout=60000", f"--require=./{TESTS}/_setup.js"]
        command = [*mocha, f"--fgrep={LEFT_OUT}", "--invert", *arguments, f"{TESTS}/*.test.js"]
        return subprocess.run(command, cwd=directory, env=environment, check=False).returncode
