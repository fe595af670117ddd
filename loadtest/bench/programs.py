"""Builds or installs what the benchmark runs. Only the first use takes minutes; .cache keeps the results."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
CACHE: Final = ROOT / ".cache" / "bench"
GO_SOURCES: Final = Path(__file__).with_name("go")
ETCD_PYTHON_CLIENTS: Final = ("aetcd==1.0.0", "etcd-sdk-python==0.0.7")
ZOOKEEPER_JAR: Final = Path("/usr/share/java/zookeeper.jar")
ZOOKEEPER_PACKAGES: Final = ("libzookeeper-java", "default-jre-headless")


class Unavailable(Exception):
    """A program can't be built or installed."""


def go_tool() -> str | None:
    return shutil.which("go") or next(
        (str(path) for path in sorted(Path("/usr/lib").glob("go-*/bin/go"), reverse=True)), None
    )


@cache
def go_program(name: str) -> str:
    """Builds go/`name`, unless Go finds it up to date. A module without source builds the tool it names."""
    go, source = go_tool(), GO_SOURCES / name
    if go is None:
        raise Unavailable(f"building {name} needs Go 1.27 or newer")
    package = "." if (source / "main.go").exists() else "tool"
    _run(go, "build", "-buildvcs=false", "-o", CACHE / name, package, cwd=source)
    return str(CACHE / name)


def etcd() -> str:
    """Falls back on the installed etcd, which is older on Debian. A run records the version."""
    try:
        return go_program("etcd-server")
    except Unavailable as error:
        if installed := shutil.which("etcd"):
            return installed
        raise Unavailable(f"etcd is not installed, and {error}") from error


def installed_etcd() -> str:
    """Returns the etcd that belongs to the installed etcdctl, and needs no build."""
    return shutil.which("etcd") or etcd()


def etcdctl() -> str:
    if installed := shutil.which("etcdctl"):
        return installed
    raise Unavailable("etcdctl is missing. Install Debian's etcd-client, or leave `command` out of --parts")


def etcdctl_version() -> str:
    return _run(etcdctl(), "version").split()[2]


@cache
def etcd_python_clients() -> Path:
    """Returns a directory for PYTHONPATH. They use the grpcio and protobuf of this environment."""
    target = CACHE / "etcd-python-clients"
    options = ("--quiet", "--no-deps", f"--python={sys.executable}", f"--target={target}")
    _run(sys.executable, "-m", "uv", "pip", "install", *options, *ETCD_PYTHON_CLIENTS)
    return target


def zookeeper() -> list[str]:
    """Returns the command up to the name of a class."""
    if not (ZOOKEEPER_JAR.exists() and shutil.which("java")):
        raise Unavailable(
            f"ZooKeeper is missing. Install Debian's {' and '.join(ZOOKEEPER_PACKAGES)}, as --install does, "
            "or leave it out with --systems"
        )
    return ["java", "-cp", str(ZOOKEEPER_JAR)]


def install_zookeeper() -> None:
    """These packages start no service."""
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        raise Unavailable("--install needs root on Debian")
    _run("apt-get", "update", "-qq")
    _run("apt-get", "install", "-y", "--no-install-recommends", *ZOOKEEPER_PACKAGES)


@cache
def compiled(python: str | Path = sys.executable) -> str:
    """Returns an interpreter like `python` that has the compiled build of this checkout."""
    return str(Path(_run(python, "-m", "scripts.wheel_build.environment"), "bin", "python"))


def conda_python(version: str) -> Path:
    """Returns conda-forge's build of this version, with the locked packages that compile and run a node."""
    base, environment = CACHE / f"python-{version}", CACHE / f"venv-{version}"
    if not (base / "bin" / "python").exists():
        if not shutil.which("micromamba"):
            raise Unavailable(f"installing Python {version} needs micromamba")
        channel = ("--override-channels", "--channel=conda-forge")
        _run("micromamba", "create", "--quiet", "--yes", "--prefix", base, *channel, f"python={version}")
    uv = (sys.executable, "-m", "uv", "--quiet")
    _run(*uv, "venv", "--allow-existing", "--python", base / "bin" / "python", environment)
    locks = (f"--requirement=scripts/requirements/{name}.txt" for name in ("node", "compile", "image"))
    _run(*uv, "pip", "install", "--python", environment, *locks)
    return environment / "bin" / "python"


def _run(*command: str | Path, cwd: Path = ROOT) -> str:
    result = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        raise Unavailable(f"{result.stdout}{' '.join(map(str, command))} failed in {cwd}")
    return result.stdout.strip()
