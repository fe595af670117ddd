"""Debian's packages for the image, unpacked and made ready without running a program of theirs."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

CACHE = Path(__file__).parents[2] / ".cache/debian"

# Every build uses the packages of this date. Update it when scripts/vulnerabilities reports a fix.
SNAPSHOT = "20261222T000000Z"

# Packages for the node and for debugging in its container. tini is needed because PID 1 ignores signals
# without a handler, and raftkv has none while Python is still importing it.
WANTED = (
    *("python3", "python3-rados", "ca-certificates", "tini"),
    *("base-files", "coreutils", "dash", "grep", "libc-bin", "sed"),
)
# The packages above name these, but only to install themselves or for things that no node does.
UNUSED = (
    "adduser",
    "awk",
    "debconf",
    "dpkg",
    "libpam0g",
    "media-types",
    "openssl",
    "passwd",
    "readline-common",
)

RAFTKV_ID = 10001
ACCOUNTS = f"""\
root:x:0:0:root:/root:/bin/sh
nobody:x:65534:65534:nobody:/nonexistent:/usr/sbin/nologin
raftkv:x:{RAFTKV_ID}:{RAFTKV_ID}::/var/lib/raftkv:/usr/sbin/nologin
"""
GROUPS = f"root:x:0:\nnogroup:x:65534:\nraftkv:x:{RAFTKV_ID}:\n"
NAME_SERVICES = "passwd: files\ngroup: files\nhosts: files dns\n"

STATUS = "var/lib/dpkg/status"
USELESS = ("info", "lintian", "locale", "man", "menu", "bash-completion", "base-files")


class AptError(Exception):
    """apt failed, and has printed the reason."""


class Packages:
    """Debian's package index for one architecture, independent of the host's apt.

    `snapshot` is a time such as 20261222T000000Z; None stands for today. `status` has paragraphs as
    `installed` writes them. Every method raises AptError.
    """

    def __init__(self, directory: Path, machine: str, snapshot: str | None, *, status: str = "") -> None:
        self._directory = directory / machine
        self._machine = machine
        for folder in ("state/lists/partial", "cache/archives/partial"):
            (self._directory / folder).mkdir(parents=True, exist_ok=True)
        (self._directory / "sources.list").write_text(sources(snapshot))
        (self._directory / "status").write_text("\n".join([*unused(machine), status]))
        self._run("update", "--error-on=any")

    def download(self, *names: str) -> list[Path]:
        """These packages and all that they depend on."""
        words = ("install", "--yes", "--no-install-recommends", "--download-only", "--verbose-versions")
        told = self._run(*words, *names)
        _, _, new = told.partition("The following NEW packages will be installed:\n")
        chosen = re.findall(r"^   (\S+) \((\S+)\)$", new, re.MULTILINE)
        archives = self._directory / "cache/archives"
        return [
            next(archives.glob(f"{name}_{version.replace(':', '%3a')}_*.deb")) for name, version in chosen
        ]

    def newer(self) -> list[str]:
        """`NAME [OLD] (NEW ARCHIVE [MACHINE])` for installed packages of which Debian has a newer version."""
        return upgrades(self._run("upgrade", "--simulate"))

    def _run(self, *words: str) -> str:
        settings = {
            "Dir::State": self._directory / "state",
            "Dir::State::status": self._directory / "status",
            "Dir::Cache": self._directory / "cache",
            "Dir::Etc::sourcelist": self._directory / "sources.list",
            "Dir::Etc::sourceparts": "-",
            "APT::Architecture": self._machine,
            "APT::Architectures::": self._machine,
            "APT::Sandbox::User": "root",
            "APT::Keep-Downloaded-Packages": "true",
            "Acquire::Languages": "none",
            "Acquire::IndexTargets::deb::DEP-11::DefaultEnabled": "false",
        }
        options = [f"--option={name}={value}" for name, value in settings.items()]
        done = subprocess.run(
            ["apt-get", "--quiet", *options, *words],
            env={**os.environ, "LC_ALL": "C"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            raise AptError(f"apt-get {words[0]}: {done.stderr.strip()}")
        return done.stdout


def upgrades(planned: str) -> list[str]:
    """apt also plans to reinstall the same version, since `installed` omits some fields."""
    found = re.findall(r"^Inst (\S+ \[(\S+)\] \((\S+) .*)", planned, re.MULTILINE)
    return [line for line, old, new in found if old != new]


def sources(snapshot: str | None) -> str:
    """apt's list of where packages come from. Ubuntu has Debian's key in debian-archive-keyring."""
    host = "deb.debian.org" if snapshot is None else "snapshot.debian.org/archive"
    day = "" if snapshot is None else f"/{snapshot}"
    options = "[check-valid-until=no signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]"
    archives = {"bookworm": "debian", "bookworm-updates": "debian", "bookworm-security": "debian-security"}
    return "".join(
        f"deb {options} http://{host}/{name}{day} {suite} main\n" for suite, name in archives.items()
    )


def installed(name: str, version: str, machine: str) -> str:
    """Returns the installed packages in the format of dpkg's status file."""
    return (
        f"Package: {name}\nStatus: install ok installed\nArchitecture: {machine}\nMulti-Arch: foreign\n"
        f"Version: {version}\nMaintainer: unknown\nDescription: unknown\n"
    )


def unused(machine: str) -> list[str]:
    """apt skips packages that it believes to be installed."""
    return [installed(name, "999", machine) for name in UNUSED]


def unpack(packages: Sequence[Path], root: Path) -> None:
    """Without manuals and translations. dpkg's status file names the packages, since scanners read it."""
    for name in ("bin", "lib", "lib64", "sbin"):
        (root / "usr" / name).mkdir(parents=True, exist_ok=True)
        (root / name).symlink_to(f"usr/{name}")
    paragraphs = []
    for package in packages:
        files = subprocess.run(["dpkg-deb", "--fsys-tarfile", package], stdout=subprocess.PIPE, check=True)
        words = ["--extract", "--preserve-permissions", "--no-same-owner", "--keep-directory-symlink"]
        subprocess.run(["tar", *words, f"--directory={root}"], input=files.stdout, check=True)
        told = subprocess.run(["dpkg-deb", "--field", package], stdout=subprocess.PIPE, text=True, check=True)
        paragraphs.append(told.stdout.replace("\n", "\nStatus: install ok installed\n", 1))
    status = root / STATUS
    status.parent.mkdir(parents=True, exist_ok=True)
    status.write_text("\n".join(paragraphs))


def finish(root: Path) -> None:
    """Does what the packages' install scripts would have done, as far as a node needs it."""
    (root / "etc/passwd").write_text(ACCOUNTS)
    (root / "etc/group").write_text(GROUPS)
    (root / "etc/nsswitch.conf").write_text(NAME_SERVICES)
    authorities = sorted((root / "usr/share/ca-certificates").rglob("*.crt"))
    bundle = root / "etc/ssl/certs/ca-certificates.crt"
    bundle.parent.mkdir(parents=True, exist_ok=True)
    bundle.write_text("".join(file.read_text() for file in authorities))
    (root / "usr/lib/ssl").mkdir()
    (root / "usr/lib/ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")

    (converters,) = (root / "usr/lib").glob(
        "*/gconv"
    )  # between alphabets, for C programs. Python has its own
    shutil.rmtree(converters)
    for name in (*USELESS, "ca-certificates"):
        shutil.rmtree(root / "usr/share" / name, ignore_errors=True)
    for file in (root / "usr/share/doc").rglob("*"):
        if file.name != "copyright" and not file.is_dir():
            file.unlink()
