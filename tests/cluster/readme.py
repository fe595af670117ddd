"""Runs README's commands in a checkout."""

from __future__ import annotations

import sys
from pathlib import Path

from cluster.local import find_base_port
from tests.documentation.examples import DEFAULT_SHELL
from tests.documentation.walk import NODES, PATH, ROOT, Walk


def pretend_checkout(directory: Path) -> None:
    """Makes `directory` look like a checkout that is installed already, so that nothing touches .venv."""
    (directory / ".venv").symlink_to(sys.prefix)
    (directory / "loadtest").symlink_to(ROOT / "loadtest")
    (directory / "scripts").mkdir()
    (directory / "scripts/venv").touch(0o755)
    for script in ("scripts/up", "scripts/ceph-dev.sh"):
        (directory / script).symlink_to(ROOT / script)


def walk_in_checkout(directory: Path, shell: str = DEFAULT_SHELL) -> Walk:
    pretend_checkout(directory)
    environment = {"PATH": PATH, "CEPH_DIR": ""}
    return Walk(directory, environment=environment, base_port=find_base_port(NODES), shell=shell)
