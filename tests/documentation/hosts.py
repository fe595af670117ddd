"""Hosts for the production guide: containers of systemd-nspawn, each with a real systemd and its own network.

A host has this machine's /usr, read-only, and everything else of its own. All share /mnt/backup. Only
`ssh` and `sudo` are stand-ins: `ssh` enters a host's namespaces as root. This needs Linux and root.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.campaigns.network import HUB_ADDRESS, Network
from tests.releases.history import ROOT, TODAY, Build
from tests.support.waiting import wait_until

DOMAIN = "example.com"
HUB = "hub"  # The administrator's network namespace. A host of this name shares it, and so its loopback.

# The checkout may be in a home directory, which the unit hides.
_CHECKOUT, _VENV = Path("/srv/checkout"), Path("/srv/venv")

# These would set up the kernel, which is this machine's, or only cost time.
_MASKED = (
    *("systemd-sysctl", "systemd-binfmt", "systemd-logind", "systemd-sysusers", "systemd-tmpfiles-setup"),
    *("systemd-journal-catalog-update", "ldconfig", "console-getty"),
)

_ETC = {
    "passwd": "root:x:0:0::/:/bin/sh\nmessagebus:x:100:100::/:/bin/false\n",
    "group": "root:x:0:\nmessagebus:x:100:\n",
    "nsswitch.conf": "hosts: files\n",
    "pam.d/runuser": "auth sufficient pam_rootok.so\nsession required pam_permit.so\n",
    "systemd/system.conf": "[Manager]\nDefaultEnvironment=AWS_EC2_METADATA_DISABLED=true\n",
}


class Host:
    """A machine with `build` installed. `root` is its file system, which outlasts a power cut."""

    def __init__(self, site: Path, name: str, network: Network, build: Build) -> None:
        self.root = site / name
        self._site = site
        self._in_network = network.command_prefix(name)
        self._groups = [tree / network.namespace(name) for tree in _own_control_groups()]
        self._login = site / f"{name}.{DOMAIN}"  # a script that runs a command on the host, while it is on
        self._process: subprocess.Popen[bytes] | None = None
        self._write_files(build)

    def boot(self) -> None:
        """Returns once systemd has begun to start ordinary services."""
        container = [
            *("systemd-nspawn", "--quiet", "--boot", f"--directory={self.root}", "--console=passive"),
            *("--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off"),
            *(f"--bind-ro={ROOT}:{_CHECKOUT}", f"--bind-ro={sys.prefix}:{_VENV}"),
            *(f"--bind={self.root}/local:/usr/local", f"--bind={self._site}/backup:/mnt/backup"),
        ]
        if sys.base_prefix != "/usr":  # The environment links to a Python that is not the system's.
            container.append(f"--bind-ro={sys.base_prefix}")
        for group in self._groups:
            group.mkdir()
        steps = [
            *(f"echo 0 >{shlex.quote(str(group))}/cgroup.procs" for group in self._groups),
            "mount -t tmpfs tmpfs /run",
            f"mount --bind -o ro /usr {shlex.quote(str(self.root))}/usr",
            f"exec {shlex.join(container)}",
        ]
        # In a PID namespace, the whole host ends with its first process, and that one ends with the test.
        isolated = ["setpriv", "--pdeathsig=KILL", "unshare", "--pid", "--kill-child", "--mount-proc"]
        self._process = subprocess.Popen(
            [*self._in_network, *isolated, "sh", "-c", " && ".join(steps)], stdin=subprocess.DEVNULL
        )
        enter = f"nsenter --target={wait_until(self._systemd_pid)} --all --root --wd"
        _write_script(self._login, f'exec {enter} env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin sh -c "$1"')
        wait_until(lambda: self.output("systemctl start basic.target && echo up") == "up", "the boot")

    def cut_power(self) -> None:
        """Kills every process at once. Unlike a real power cut, this keeps the page cache."""
        if self._process is None:
            return
        self._login.unlink(missing_ok=True)
        for pid in _children(self._process.pid):
            os.kill(pid, signal.SIGKILL)
        self._process.wait()
        self._process = None
        for group in self._groups:
            for path, _, _ in os.walk(group, topdown=False):
                os.rmdir(path)

    def output(self, command: str) -> str:
        """Returns stdout whatever the exit code, or "" if the host is off."""
        return subprocess.run(["sh", self._login, command], capture_output=True, text=True).stdout.strip()

    def _systemd_pid(self) -> int | None:
        assert self._process is not None
        assert self._process.poll() is None, "systemd-nspawn has exited"
        for nspawn in _children(self._process.pid):
            for pid in _children(nspawn):
                with suppress(OSError):
                    if Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
                        return pid
        return None

    def _write_files(self, build: Build) -> None:
        etc = self.root / "etc"
        for folder in ("usr", "local", "etc/systemd/system", "etc/pam.d", "var/lib", "var/log", "var/tmp"):
            (self.root / folder).mkdir(parents=True)
        for link in ("bin", "sbin", "lib", "lib64"):
            (self.root / link).symlink_to(f"usr/{link}")
        for service in _MASKED:
            (etc / f"systemd/system/{service}.service").symlink_to(os.devnull)
        for file in ("/etc/ld.so.cache", "/etc/login.defs", "/etc/os-release", self._site / "hosts"):
            shutil.copy(file, etc)
        shutil.copytree("/etc/alternatives", etc / "alternatives", symlinks=True)
        for name, text in (_ETC | {"machine-id": f"{secrets.token_hex(16)}\n"}).items():
            (etc / name).write_text(text)
        _write_script(self.root / "local/bin/sudo", 'exec "$@"')
        _write_script(self.root / "local/bin/raftkv", f"exec {_raftkv_of(build)}")


@contextmanager
def running(site: Path, names: Sequence[str], build: Build = TODAY) -> Iterator[dict[str, Host]]:
    """Boots these hosts, and moves the calling thread into their network.

    `site/bin` gets the administrator's `ssh`, `raftkv`, `curl` and `python`, which know the hosts' names.
    """
    # The hosts can't write bytecode, so each of their processes would compile these modules again.
    modules = (
        "raftkv.server.main, raftkv.server.preflight, "
        "cluster.commands.diagnosis.probe, cluster.commands.setup.serve"
    )
    subprocess.run(TODAY.python("-c", f"import {modules}, cluster.diagnosis.store_checks"), check=True)
    if build != TODAY:  # A release may have other module names.
        subprocess.run(build.python("-m", "compileall", "-q", str(build.root)), check=True)
    with Network([name for name in names if name != HUB]) as network, network.entered(), ExitStack() as stack:
        _write_shared_files(site, network)
        hosts = {name: Host(site, name, network, build) for name in names}
        for host in hosts.values():
            stack.callback(host.cut_power)
            host.boot()
        yield hosts


def write_wheel(path: Path, build: Build = TODAY) -> None:
    """Writes a wheel whose command runs `build`. It has no dependencies, since hosts reach no index."""
    name, version = path.name.split("-")[:2]
    script = zipfile.ZipInfo(f"{name}-{version}.data/scripts/raftkv")
    script.external_attr = 0o100755 << 16
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(script, f"#!/bin/sh\nexec {_raftkv_of(build)}\n")
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


def _raftkv_of(build: Build) -> str:
    """Returns the command for a host. scripts/venv links Ceph's binding into the folder `debian`."""
    path = f"{_CHECKOUT / build.root.relative_to(ROOT)}:{_VENV}/debian"
    return f'env PYTHONPATH={path} {_VENV}/bin/python -P -m raftkv "$@"'


def _write_shared_files(site: Path, network: Network) -> None:
    (site / "backup").mkdir(parents=True)
    os.chown(site / "backup", 840, 840)
    addresses = network.addresses | {HUB: HUB_ADDRESS}
    lines = "".join(f"{address} {name}.{DOMAIN}\n" for name, address in addresses.items())
    (site / "hosts").write_text(f"127.0.0.1 localhost\n{lines}")
    skip_options = 'while [ "${1#-}" != "$1" ]; do shift; done'
    _write_script(site / "bin/ssh", f'{skip_options}\nexec {shlex.quote(str(site))}/"$1" "$2"')
    with_names = [
        "unshare",
        "--mount",
        "sh",
        "-c",
        'mount --bind "$0/hosts" /etc/hosts && mount -t tmpfs tmpfs /mnt '
        '&& ln -s "$0/backup" /mnt && exec "$@"',
        str(site),
    ]
    programs = {
        "python": TODAY.python(),
        "raftkv": TODAY.python("-m", "raftkv"),
        "curl": [str(shutil.which("curl")), "--noproxy", DOMAIN],
    }
    for name, command in programs.items():
        _write_script(site / "bin" / name, f'exec {shlex.join([*with_names, *command])} "$@"')


def _own_control_groups() -> list[Path]:
    """Returns this process's group in each hierarchy that systemd uses. A host gets new groups below them."""
    top = Path("/sys/fs/cgroup")
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    hybrid = {"name=systemd": top / "systemd", "": top / "unified"}
    trees = {"": top} if (top / "cgroup.procs").exists() else hybrid
    return [tree / own[name].lstrip("/") for name, tree in trees.items() if tree.exists()]


def _children(pid: int) -> list[int]:
    try:
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []


def _write_script(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
