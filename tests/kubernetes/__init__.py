"""A real Kubernetes cluster on this machine, with raftkv as its only store.

control_plane.py   the API server, controllers and scheduler
machines.py        the worker nodes: kubelets and containerd, Service addresses, and DNS
real_kubectl.py    checks the requests of `raftkv kubernetes recover` against the control plane

The programs come from `.cache/kubernetes`, where `scripts/test` installs them, or else from PATH.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

SEARCH_PATH = os.pathsep.join(
    [str(Path(__file__).parents[2] / ".cache" / "kubernetes" / "bin"), os.environ.get("PATH", "")]
)


def missing(*programs: str) -> list[str]:
    return [name for name in programs if shutil.which(name, path=SEARCH_PATH) is None]


def program(name: str) -> str:
    path = shutil.which(name, path=SEARCH_PATH)
    assert path is not None, f"not installed: {name}"
    return path
