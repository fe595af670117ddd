"""Runs the commands of the installation page as a user with sudo, on a new Debian system.

Both releases are needed, because their versions of pipx treat `--force` differently.
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.documentation.examples import blocks
from tests.support.needs import ROOT, find_program

PAGE = (ROOT / "docs/getting-started/install.md").read_text()
BLOCKS = {block.text for block in blocks(PAGE) if Path(__file__).name in (block.why_not_run or "")}
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
STEP_SECONDS_MAX = 1800  # only guards against a hang

pytestmark = [
    pytest.mark.soak,
    pytest.mark.needs("mounts", "mmdebstrap", "systemd-nspawn", "uv", "git history"),
]


@pytest.fixture(params=["bookworm", "trixie"])
def shell(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[[str], None]]:
    """Runs a script in a new login shell, in the checkout once it exists. `/origin` is the repository."""
    system, apt = tmp_path / request.param, tmp_path / "apt.conf"
    policy = subprocess.check_output(["apt-config", "dump", "Acquire::Check-Valid-Until"], text=True)
    apt.write_text(f'{policy}APT::Get::Assume-Yes "true";\nAPT::Install-Recommends "false";\n')
    options = ["--quiet", "--variant=minbase", "--dpkgopt=force-unsafe-io", f"--aptopt={apt}"]
    packages = "--include=ca-certificates,git,pipx,python3-pip,sudo"
    subprocess.run(["mmdebstrap", *options, packages, request.param, system], check=True)
    # These say how this machine reaches its package index.
    for file in ("/etc/hosts", "/etc/resolv.conf", "/etc/pip.conf", CERTIFICATES):
        if Path(file).exists():
            shutil.copy(file, f"{system}{file}")
    (system / "etc/environment").write_text(f"PIP_CERT={CERTIFICATES}\nSSL_CERT_FILE={CERTIFICATES}\n")
    (system / "etc/sudoers.d/user").write_text("user ALL=(ALL) NOPASSWD: ALL\nDefaults !fqdn\n")
    shutil.copy(str(find_program("uv")), system / "usr/local/bin")

    archive = subprocess.check_output(["git", "archive", "--prefix=origin/", "HEAD"], cwd=ROOT)
    subprocess.run(["tar", "--extract", "--directory", system], input=archive, check=True)
    # One module stands in for all, because compiling them takes minutes.
    project = system / "origin/pyproject.toml"
    one_module = 'compiled-modules = ["raftkv/kv/state_hash.py"]'
    project.write_text(re.sub(r"(?ms)^compiled-modules = .*?^]", one_module, project.read_text()))

    def enter(*command: str) -> None:
        signal.alarm(STEP_SECONDS_MAX)  # replaces the timeout of conftest.py
        container = ["systemd-nspawn", "--quiet", "--pipe", "--as-pid2", "--register=no", "--keep-unit"]
        subprocess.run([*container, "--directory", system, *command], stdin=subprocess.DEVNULL, check=True)

    def run(script: str) -> None:
        enter("su", "--login", "user", "--command", f"set -ex; [ ! -d raftkv ] || cd raftkv\n{script}")

    enter("sh", "-ec", "useradd --create-home --shell /bin/bash user; chown -R user /origin; apt-get update")
    run("mkdir -p .local/bin; git config --global user.name a; git config --global user.email a@example.com")
    run("cd /origin; git init --quiet; git add --all; git commit --quiet --message source")
    yield run
    shutil.rmtree(system)


def test_each_installation_works_and_keeps_its_backup_stores_in_an_upgrade(
    shell: Callable[[str], None],
) -> None:
    remaining = set(BLOCKS)

    def follow(words: str, *, before: str = "", then: str = "", force: bool = False) -> None:
        """Runs the block that contains `words`, or else the inline command that begins with them."""
        inline = set(re.findall(f"`({re.escape(words)}[^`]*)`", PAGE))
        (text,) = {block for block in BLOCKS if words in block} or inline
        remaining.discard(text)
        if force:
            text = re.sub(r"(pipx|uv tool) install", r"\g<0> --force", text)
        shell("\n".join([before, text.replace("REPOSITORY", "file://localhost/origin"), then]))

    def imports(modules: str) -> str:
        return f'"$(dirname "$(realpath "$(command -v raftkv)")")/python" -I -c "import {modules}"'

    def upgrade(words: str, version: str, modules: str) -> None:
        release = f"""sed -i 's/^version = .*/version = "{version}"/' pyproject.toml"""
        check = f"raftkv --version | grep -F {version}; {imports(modules)}"
        follow(words, before=release, then=check, force=True)

    is_gone = 'test -z "$(command -v raftkv)"'
    follow("git clone")
    follow("python3 -m pip wheel --no-deps --wheel-dir dist .", then="ls dist/raftkv-*.whl")
    follow("pipx install .", then="raftkv --version")
    follow("pipx uninstall", then=is_gone)
    follow("pipx install '.[s3,otel]'", then=imports("boto3, opentelemetry.sdk"))
    follow("pipx uninstall", then=is_gone)
    follow("pipx install --python", then=imports("rados"))
    upgrade("pipx install --python", "99.1", "rados")
    follow("RAFTKV_COMPILE=1", then=f"raftkv --version 2>&1 | grep 'build: compiled'; {imports('rados')}")
    follow("pipx uninstall", then=is_gone)

    follow("uv tool install .", then="raftkv --version")
    follow("uv tool install --python", then=imports("rados"))
    upgrade("uv tool install --python", "99.2", "rados")
    follow("uv tool uninstall", then=is_gone)

    follow("sudo apt-get install pipx", then=imports("rados, boto3"))
    upgrade("sudo apt-get install pipx", "99.3", "rados, boto3")

    activate = "source ~/project/bin/activate"
    for words, module in (
        ("pip install ./raftkv/client", "raftkv.client"),
        ("pip install 'raftkv-client @", "raftkv.client"),
        ("pip install 'raftkv @", "raftkv.embedded"),
    ):
        new_environment = f"python3 -m venv --clear ~/project; {activate}"
        follow(words, before=new_environment, then=f"python -I -c 'import {module}'")
    follow("site.getsitepackages()", before=activate, then=imports("rados"))
    assert not remaining
