"""raftkv's build backend (PEP 517): setuptools, and mypyc if RAFTKV_COMPILE=1 is set.

A setup.py would not do, because only a backend can choose its build requirements. pyproject.toml lists the
modules to compile. Their .py files stay in the wheel for tracebacks; Python prefers the extension beside
them.

The hooks for editable installs are setuptools' own, so those never compile: a stale extension would hide
edits to its source.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import setuptools
from setuptools import build_meta
from setuptools.build_meta import (  # noqa: F401  # pip looks for these hooks in this module
    build_editable,
    get_requires_for_build_editable,
    get_requires_for_build_sdist,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)
from setuptools.command.build_ext import build_ext

# Not the strict settings of pyproject.toml: a newer dependency or Python must not fail an install with a
# finding such as an unused `type: ignore`.
MYPY_OPTIONS = ("--config-file=", "--ignore-missing-imports", "--follow-imports=silent")

SOURCE_FOLDERS = ("raftkv", "cluster")
SOURCE_FILES = ("pyproject.toml", "README.md", "LICENSE", "MANIFEST.in", "scripts/wheel_build/backend.py")
# What builds, merges and editors leave among the sources.
LEFTOVERS = ("__pycache__", "*.so", "build", "dist", ".*", "*.orig", "*.rej", "*.bak", "*~", "#*#")

NO_COMPILER = (
    "raftkv: RAFTKV_COMPILE=1 needs a C compiler and Python's headers, so this build is interpreted. "
    "On Debian: apt-get install gcc libc6-dev python3-dev"
)


def get_requires_for_build_wheel(config_settings: dict[str, Any] | None = None) -> list[str]:
    """Adds raftkv's dependencies too, because mypyc generates code from their types."""
    requirements: list[str] = build_meta.get_requires_for_build_wheel(config_settings)
    if is_switched_on() and has_compiler():
        pyproject = read_pyproject()
        requirements += pyproject["dependency-groups"]["compile"] + pyproject["project"]["dependencies"]
    return requirements


def build_wheel(
    wheel_directory: str, config_settings: dict[str, Any] | None = None, metadata_directory: str | None = None
) -> str:
    if is_switched_on():
        if has_compiler():
            return build_compiled_wheel(wheel_directory)
        warn(NO_COMPILER)
    wheel_directory = os.path.abspath(wheel_directory)
    metadata_directory = metadata_directory and os.path.abspath(metadata_directory)
    with in_clean_copy():
        return str(build_meta.build_wheel(wheel_directory, config_settings, metadata_directory))


def build_sdist(sdist_directory: str, config_settings: dict[str, Any] | None = None) -> str:
    sdist_directory = os.path.abspath(sdist_directory)
    with in_clean_copy():
        return str(build_meta.build_sdist(sdist_directory, config_settings))


def build_compiled_wheel(wheel_directory: str) -> str:
    """Compiles the project in the current directory, and returns the wheel's name. It has no fallback."""
    wheel_directory = os.path.abspath(wheel_directory)
    warnings.filterwarnings("ignore", "setup.py install is deprecated")  # as setuptools' backend does
    with in_clean_copy():
        setuptools.setup(
            script_args=["--quiet", "bdist_wheel"],
            ext_modules=extensions(),
            cmdclass={"build_ext": ParallelBuild},
        )
        (wheel,) = Path("dist").glob("*.whl")
        os.makedirs(wheel_directory, exist_ok=True)
        shutil.copy(wheel, wheel_directory)
        return wheel.name


@contextlib.contextmanager
def in_clean_copy() -> Iterator[None]:
    """Changes into a temporary copy of the sources.

    setuptools packs whatever earlier builds have left in build/lib or listed in raftkv.egg-info. In the
    checkout, a build would get the modules of other commits, and leave its own to the build of a rollback.
    """
    with tempfile.TemporaryDirectory(prefix="raftkv-wheel-") as copy:
        for file in filter(os.path.exists, SOURCE_FILES):  # Only an sdist needs all of them.
            Path(copy, file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(file, Path(copy, file))
        ignore = shutil.ignore_patterns(*LEFTOVERS)
        for folder in SOURCE_FOLDERS:
            # cluster/monitoring links to files of the Helm chart, which `docker build` does not have.
            shutil.copytree(folder, Path(copy, folder), symlinks=True, ignore=ignore)
        with contextlib.chdir(copy):
            yield


def extensions() -> list[Any]:
    """Generates the C code: one library with all the modules, and a stub for each that loads it."""
    from mypyc.build import mypycify  # installed only if the switch is on

    modules = read_pyproject()["tool"]["raftkv"]["compiled-modules"]
    generated: list[Any] = mypycify(
        [*MYPY_OPTIONS, *modules],
        opt_level="2",
        debug_level="0",
        strip_asserts=False,
        multi_file=True,
        group_name="raftkv_compiled",
    )
    avoid_deprecated_throw(Path("build/misc_ops.c"))
    # Another compiler's new warning must not fail an install. CFLAGS come last, so that -O0 takes effect.
    flags = ["-Wno-error", *shlex.split(os.environ.get("CFLAGS", ""))]
    for extension in generated:
        extension.extra_compile_args = [*extension.extra_compile_args, *flags]
    return generated


def avoid_deprecated_throw(runtime: Path) -> None:
    """Edits this build's copy of the mypyc runtime (lib-rt/misc_ops.c in mypyc 2.4.1).

    It passes a cancellation or an error on to an awaited object with `throw(type, value, traceback)`, which
    Python 3.12 has deprecated. Where warnings are errors, the DeprecationWarning replaces that exception, and
    the request fails. A warning filter would not do, because an application that embeds a node can reset it.
    """
    source = runtime.read_text(encoding="utf-8")
    source = source.replace("(_m, type, value, traceback, NULL)", "(_m, value, NULL)")
    runtime.write_text(source, encoding="utf-8")


class ParallelBuild(build_ext):  # type: ignore[misc]  # setuptools has no type annotations
    """Compiles an extension's files on all cores. setuptools only builds whole extensions in parallel."""

    def build_extensions(self) -> None:
        compile_serially = self.compiler.compile

        def compile_in_parallel(sources: list[str], **options: Any) -> list[str]:
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                return list(pool.map(lambda source: compile_serially([source], **options)[0], sources))

        self.compiler.compile = compile_in_parallel
        super().build_extensions()


def is_switched_on() -> bool:
    """Rejects a value that it doesn't know, since ignoring it would silently give the interpreted build."""
    value = os.environ.get("RAFTKV_COMPILE", "")
    if value.lower() in ("1", "true", "yes", "on"):
        return True
    if value.lower() in ("", "0", "false", "no", "off"):
        return False
    sys.exit(f"raftkv: RAFTKV_COMPILE must be 1 or 0, not {value!r}")


def has_compiler() -> bool:
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    command = [*compiler, "-I", sysconfig.get_path("include"), "-fsyntax-only", "-x", "c", "-"]
    try:
        return subprocess.run(command, input=b"#include <Python.h>\n", check=False).returncode == 0
    except OSError:
        return False


def warn(message: str) -> None:
    """Also writes to the terminal, because pip and uv hide the output of a build that succeeds."""
    print(message, file=sys.stderr)
    if not sys.stderr.isatty():
        with contextlib.suppress(OSError), open("/dev/tty", "w") as terminal:
            print(f"\n{message}", file=terminal)


def read_pyproject() -> dict[str, Any]:
    return tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
