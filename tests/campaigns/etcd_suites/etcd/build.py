"""Builds etcd's tests, in a copy of their module whose framework starts members as outside processes.

The `outside_*.go` files replace a few functions of the framework. tests/etcd/README.md lists the changes to
the tests themselves.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

from tests.etcd.programs import RELEASE

MODULE = f"go.etcd.io/etcd/tests/v3@{RELEASE}"
ADAPTER = sorted(Path(__file__).parent.glob("outside_*.go"))
PACKAGES = (
    "common",
    "integration",
    "integration/clientv3",
    "integration/clientv3/concurrency",
    "integration/clientv3/connectivity",
    "integration/clientv3/experimental/recipes",
    "integration/clientv3/lease",
    "integration/clientv3/naming",
    "integration/clientv3/watch",
)
# The tests count their waits in ticks. With their own 10 ms, processes that share a core lose their leader.
TICK_MS = 30


def source(directory: Path, package: str = "") -> Path:
    return directory / "source" / package


def program(directory: Path, package: str) -> Path:
    return directory / f"{Path(package).name}.test"


def build(directory: Path) -> None:
    """The first build takes about 10 CPU-minutes. Go's cache makes later ones quick."""
    download = subprocess.check_output(["go", "mod", "download", "-json", MODULE], cwd=directory)
    copy = source(directory)
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(json.loads(download)["Dir"], copy)
    subprocess.run(["chmod", "-R", "u+w", copy], check=True)
    _adapt(copy)
    flags = ["-mod=mod", "-vet=off", "-buildvcs=false", "-ldflags=-s -w", "-tags=integration"]
    packages = [f"./{package}" for package in PACKAGES]
    subprocess.run(["go", "test", "-c", *flags, "-o", f"{directory}/", *packages], cwd=copy, check=True)


def _adapt(copy: Path) -> None:
    _substitute(copy / "go.mod", r"^replace \(.*?^\)", "")  # They point into etcd's repository.
    _substitute(copy / "go.mod", r"^toolchain \S+", "")
    (copy / "integration/cache_test.go").unlink()  # It tests a module that is not published.
    _substitute(copy / "framework/config/cluster.go", r"(?<=TickDuration = )\d+", str(TICK_MS))
    _substitute(copy / "integration/clientv3/kv_test.go", r"(?<=tickDuration  = )\d+", str(TICK_MS))
    _substitute(copy / "integration/clientv3/watch/watch_test.go", r"(?<=tickDuration := )\d+", str(TICK_MS))
    _substitute(
        copy / "integration/clientv3/connectivity/network_partition_test.go",
        r"(?<=func isErrorExpected\(err error\) bool \{\n\treturn )",
        "errors.Is(err, rpctypes.ErrNoLeader) || ",
    )
    cluster = copy / "framework/integration/cluster.go"
    _substitute(cluster, r"\*etcdserver\.EtcdServer", "*Process")
    for file in ADAPTER:
        shutil.copy(file, cluster.parent)
        for head in re.findall(r"^func (?:\(m \*Member\) )?[A-Z]\w*\(", file.read_text(), re.MULTILINE):
            _substitute(cluster, rf"^{re.escape(head)}.*?^}}", "")
    cluster.write_text(_without_unused_imports(cluster.read_text()))


def _substitute(file: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, file.read_text(), flags=re.MULTILINE | re.DOTALL)
    if count != 1:
        raise ValueError(f"{file} has {count} matches of {pattern}, but should have one")
    file.write_text(text)


def _without_unused_imports(text: str) -> str:
    code = re.sub(r'"[^"\n]*"|//.*', "", text)

    def keep_if_used(line: re.Match[str]) -> str:
        name = line["alias"] or re.sub(r"/v\d+$", "", line["path"]).rpartition("/")[2]
        return line[0] if re.search(rf"(?<![\w.]){name}\.", code) else ""

    return re.sub(r'^\t(?:(?P<alias>\w+) )?"(?P<path>[^"]+)"\n', keep_if_used, text, flags=re.MULTILINE)
