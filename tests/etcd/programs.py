"""Builds the programs of etcd 3.7 from their Go modules. Debian and conda-forge have only older releases."""

import subprocess
import tempfile
from functools import cache
from pathlib import Path

import pytest

from loadtest.bench.programs import go_tool

RELEASE = "v3.7.4"
MODULES = {"etcd": "server", "etcdctl": "etcdctl", "etcdutl": "etcdutl"}
BUILT = Path(__file__).parents[2] / "build" / f"etcd-{RELEASE}"


@cache
def newest(name: str) -> str:
    """Returns the path of the program, whose first build takes minutes."""
    target, module, go = BUILT / name, f"go.etcd.io/etcd/{MODULES[name]}/v3", go_tool()
    if not target.exists():
        if go is None:
            pytest.fail(f"needs Go to build {name} {RELEASE}")
        BUILT.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=BUILT) as scratch:
            # `go install` rejects these modules, because they have `replace` directives.
            Path(scratch, "go.mod").write_text(f"module {name}\ngo 1.27\nrequire {module} {RELEASE}\n")
            subprocess.run(
                [go, "build", "-mod=mod", "-buildvcs=false", "-o", name, module], cwd=scratch, check=True
            )
            Path(scratch, name).replace(target)
    return str(target)
