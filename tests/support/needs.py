"""What a test may need besides Python, and whether this machine has it.

A test says so with `@pytest.mark.needs("etcd", "root")`. Each name is a program, or one of `CHECKS`.
`tests/support/groups.py` decides what follows from the marker.
"""

from __future__ import annotations

import importlib.util
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]

CHECKS: dict[str, Callable[[], object]] = {
    "ceph": lambda: has("ceph-mon", "ceph-osd") and importlib.util.find_spec("rados"),
    "chromium": lambda: find_program("chromium") and has("gcc"),  # see tests/console/browser.py
    "compose v2": (ROOT / ".cache/compose/bin/docker-compose").exists,
    "git history": lambda: _succeeds("git", "cat-file", "-e", "e1de67b"),  # the first release
    "glibc": lambda: platform.libc_ver()[0] == "glibc",
    "ipv6": lambda: Path("/proc/net/if_inet6").exists(),
    "JEPSEN_HISTORIES": lambda: os.environ.get("JEPSEN_HISTORIES"),  # a folder with Porcupine's test data
    "kubernetes": lambda: has("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl"),
    "linux": lambda: sys.platform == "linux",
    "mounts": lambda: has("root") and _succeeds("unshare", "--mount", "true"),
    "namespaces": lambda: has("root", "ip", "nft", "nsenter") and _succeeds("unshare", "--net", "true"),
    "root": lambda: os.geteuid() == 0,
}

# Most machines have these, so a test that needs nothing else stays in the first group.
COMMON = frozenset({"curl", "glibc", "ipv6", "linux"})

# No package provides these, so their tests are skipped even under `--all`.
NOT_INSTALLABLE = frozenset({"ipv6", "JEPSEN_HISTORIES"})

# A test that uses one of these fixtures needs no marker of its own.
OF_FIXTURES = {
    "browser": ("chromium",),
    "ceph": ("ceph",),
    "docker": ("docker",),
    "radosgw": ("radosgw",),
    "s3": ("weed",),
}


@cache
def has(*names: str) -> bool:
    return all(CHECKS[name]() if name in CHECKS else find_program(name) for name in names)


def find_program(name: str) -> str | None:
    """Also looks where `scripts/test --all` installs programs, which a user's PATH may leave out."""
    folders = (Path(sys.executable).parent, os.environ["PATH"], "/usr/sbin", *ROOT.glob(".cache/*/bin"))
    return shutil.which(name, path=os.pathsep.join(map(str, folders)))


def _succeeds(*command: str) -> bool:
    return has(command[0]) and subprocess.run(command, cwd=ROOT, capture_output=True).returncode == 0
