"""The builds of raftkv that benchmarks compare with each other and with etcd."""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from loadtest.bench.systems import EtcdGateway, Raftkv
from tests.releases.history import RELEASES, checkout

Cluster = Raftkv | EtcdGateway


class Build(Raftkv):
    """Refuses to measure another build than the one in its `name`."""

    def start(self, directory: Path) -> None:
        super().start(directory)
        build = json.loads(self._request("GET", "/v1/status"))["build"]
        if build != self.name:
            self.stop()
            sys.exit(f"the {self.name} cluster runs the {build} build. Start this script with .venv's Python")


class Interpreted(Build):
    name = "interpreted"


class Compiled(Build):
    """The compiled wheel, on the same interpreter. `packages` is the directory where it is installed."""

    name = "compiled"

    def __init__(self, programs: Path, packages: Path) -> None:
        super().__init__(programs)
        self.environment = {"PYTHONPATH": str(packages)}


class Release(Raftkv):
    """The latest release, from git history."""

    def start(self, directory: Path) -> None:
        self.environment = {"PYTHONPATH": str(checkout(RELEASES[-1]).root)}
        super().start(directory)


@contextmanager
def running(clusters: Sequence[Cluster], directory: Path) -> Iterator[None]:
    with ExitStack() as stack:
        for cluster in clusters:
            data = stack.enter_context(tempfile.TemporaryDirectory(prefix="data-", dir=directory))
            cluster.start(Path(data))
            stack.callback(cluster.stop)
        yield
