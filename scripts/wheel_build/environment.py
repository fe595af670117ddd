"""Prints the directory of a virtual environment with the compiled build of this checkout.

The wheel itself is in that directory too. All other packages are those of .venv, whose Python must run this.
Each state of the source is compiled once, and kept in .cache/compiled.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import time
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / ".cache" / "compiled"
INPUTS = (
    *("pyproject.toml", "README.md", "LICENSE", "raftkv/**/*", "cluster/**/*"),
    *("scripts/wheel_build/*.py", "scripts/requirements/dev.txt"),
)
UNUSED_SECONDS_MAX = 2 * 24 * 3600  # longer than a soak run that may still be using an environment
UV = (sys.executable, "-m", "uv", "--quiet")


def compiled_environment() -> Path:
    """Returns the environment's directory, after building it if necessary. Exits if it can't compile."""
    directory = CACHE / fingerprint()
    directory.mkdir(parents=True, exist_ok=True)
    directory.touch()
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "complete").exists():
            remove_unused()
            remove_leftovers(directory)
            install(build(directory), directory)
            (directory / "complete").touch()
    return directory


def compiled_packages() -> Path:
    """Returns the directory that has the compiled `raftkv` package, for PYTHONPATH."""
    (site,) = compiled_environment().glob("lib/*/site-packages")
    return site


def fingerprint() -> str:
    digest = hashlib.sha256(repr((ROOT, sys.version, os.getenv("CC"), os.getenv("CFLAGS"))).encode())
    for file in sorted(file for pattern in INPUTS for file in ROOT.glob(pattern)):
        if file.is_file() and "__pycache__" not in file.parts:
            digest.update(os.fsencode(file) + hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()[:16]


def remove_unused() -> None:
    for directory in CACHE.iterdir():
        if time.time() - directory.stat().st_mtime > UNUSED_SECONDS_MAX:
            (directory / "complete").unlink(missing_ok=True)  # first, in case this is interrupted
            shutil.rmtree(directory, ignore_errors=True)


def remove_leftovers(directory: Path) -> None:
    """Removes what an interrupted run has left, because uv takes half of a package for a whole one."""
    for path in directory.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif path.name != "lock":
            path.unlink()


def build(directory: Path) -> Path:
    """Calls the backend directly, because its fallback to an interpreted build is only for installs."""
    print("raftkv: compiling (minutes, once for each change of the source)", file=sys.stderr)
    program = "import sys, scripts.wheel_build.backend as backend; backend.build_compiled_wheel(sys.argv[1])"
    if subprocess.run([sys.executable, "-c", program, directory], cwd=ROOT, stdout=sys.stderr).returncode:
        sys.exit("raftkv: compiling failed; see above. On Debian, it needs gcc, libc6-dev and python3-dev")
    (wheel,) = directory.glob("*.whl")
    return wheel


def install(wheel: Path, directory: Path) -> None:
    venv.create(directory, symlinks=True)
    subprocess.run([*UV, "pip", "install", "--no-deps", "--python", directory, wheel], check=True)
    (site,) = directory.glob("lib/*/site-packages")
    shutil.copy(Path(__file__).with_name("redirect.py"), site / "raftkv_redirect.py")
    lines = (
        sysconfig.get_path("platlib"),
        str(Path(sys.prefix, "debian")),  # Ceph's binding: see scripts/venv
        f"import raftkv_redirect; raftkv_redirect.install({str(ROOT)!r})",
    )
    (site / "raftkv.pth").write_text("\n".join(lines) + "\n")
    # Tests look for tools such as uv and k6 beside their Python.
    for program in Path(sys.prefix, "bin").iterdir():
        if not (link := directory / "bin" / program.name).exists():
            link.symlink_to(program)


if __name__ == "__main__":
    print(compiled_environment())
