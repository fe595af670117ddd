"""Records a release in `tests/golden/releases/<commit>/`. Run it once, when the release is made:

    .venv/bin/python -m tests.releases.record COMMIT

Only the latest release has a recorded surface. When `surface.py` or `deployments.py` learns to see more,
record it again:

    .venv/bin/python -m tests.releases.record --surface
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from tests.releases import deployments, stored_logs
from tests.releases.history import LATEST, Build, MixedCluster, Release, checkout, extracting
from tests.releases.stored_data import record_data
from tests.releases.stored_values import record_values


def collect_surface(
    build: Build, directory: Path, expected_metrics: Iterable[str] = (), nodes: Sequence[Build] = ()
) -> dict[str, Any]:
    """Starts three nodes with TLS, tokens and a backup store, and collects the build's surface.

    `nodes` are the builds that the nodes run, by default the same one.
    """
    store = f"file://{directory}/store"
    # A busy machine must not cause elections, which would change what the commands print.
    settings = [
        "--snapshots",
        store,
        "--election-timeout-ms-min",
        "1500",
        "--election-timeout-ms-max",
        "2500",
    ]
    cluster = MixedCluster(directory, build, tls=True, auth=True, extra_args=settings)
    with cluster, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        cluster.builds |= zip(cluster.names, nodes, strict=False)
        cluster.start_all()
        cluster.wait_ready()
        cluster.wait_level()
        environment = {
            **os.environ,
            "RAFTKV_ENDPOINTS": ",".join(cluster.api_urls()),
            "RAFTKV_TOKEN_FILE": str(cluster.token_path),
            "RAFTKV_CA_FILE": str(cluster.tls_dir / "ca.pem"),
            "XDG_CONFIG_HOME": str(directory),
            "EXPECTED_METRICS": " ".join(expected_metrics),
            "STORE": store,
            "CLOSED": f"127.0.0.1:{closed.getsockname()[1]}",
            "DATA": str(cluster.node_dir("n1")),
        }
        command = build.python("-m", "tests.releases.surface", str(build.root))
        result = subprocess.run(command, cwd=directory, env=environment, stdout=subprocess.PIPE, check=True)
    return json.loads(result.stdout) | deployments.collect(build.root)


def record_surface(release: Release) -> None:
    """Replaces the surface of the release before it."""
    build = checkout(release)
    with tempfile.TemporaryDirectory() as directory:
        surface = collect_surface(build, Path(directory))
    for name in ("surface.json", "values.yaml"):
        for path in release.golden.parent.glob(f"*/{name}"):
            path.unlink()
    _drop_repetitions(surface["openapi"])
    (release.golden / "surface.json").write_text(_formatted(surface, depth=2) + "\n")
    (release.golden / "values.yaml").write_text((build.root / "helm/raftkv/values.yaml").read_text())


def _drop_repetitions(operations: dict[str, Any]) -> None:
    """Keeps common headers and the problem schema only for GET /livez, and no details of HEAD routes."""
    common = operations["GET /livez"]["responses"]["200"]["headers"]
    for name, operation in operations.items():
        if name.startswith("HEAD "):
            operation.clear()
        elif name != "GET /livez":
            for response in operation["responses"].values():
                response["headers"] = [header for header in response["headers"] if header not in common]
                response.pop("application/problem+json", None)


def _formatted(value: Any, depth: int) -> str:
    """Returns JSON with one line for each command, route and class."""
    if not depth or not isinstance(value, dict):
        return json.dumps(value, separators=(",", ":"))
    lines = (f"{json.dumps(key)}: {_formatted(child, depth - 1)}" for key, child in value.items())
    return "{\n" + ",\n".join(lines) + "\n}"


def record_logs(release: Release, directory: Path) -> None:
    with extracting(release.commit, ("raftkv", "cluster", "tests"), directory / "source") as tree:
        command = Build(tree, release.level).python(stored_logs.__file__, str(release.golden))
        subprocess.run(command, check=True)


def record_release(release: Release) -> None:
    release.golden.mkdir(parents=True, exist_ok=True)
    record_surface(release)
    with tempfile.TemporaryDirectory() as directory:
        record_logs(release, Path(directory))
    for kind in release.data_kinds:
        with tempfile.TemporaryDirectory() as directory:
            archive = release.golden / f"{kind}.tar.xz"
            record_data(checkout(release), Path(directory), archive, encrypted=kind == "encrypted")
    for kind in release.value_kinds:
        with tempfile.TemporaryDirectory() as directory:
            archive = release.golden / f"{kind}-values.tar.xz"
            record_values(checkout(release), Path(directory), archive, encrypted=kind == "encrypted")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    choice = parser.add_mutually_exclusive_group(required=True)
    choice.add_argument("commit", nargs="?", help="the latest release's commit, as history.py spells it")
    choice.add_argument("--surface", action="store_true", help="record only its surface again")
    arguments = parser.parse_args()
    if arguments.surface:
        record_surface(LATEST)
    elif arguments.commit == LATEST.commit:
        record_release(LATEST)
    else:
        parser.error(f"add {arguments.commit} to the end of RELEASES in history.py first")


if __name__ == "__main__":
    main()
