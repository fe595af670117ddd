"""Recognizes what a Git checkout or a download has in place of its real content.

The files are examined directly wherever possible, because a CI job may have a copy of the checkout without
its repository, or a container without Git.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable
from contextlib import suppress
from mmap import mmap
from pathlib import Path

from cluster.formats.records import Doubt, MaybeOmitted, Report, SuspectValue
from raftkv.client.encoding import key_text

GIT_TIMEOUT_S = 60.0
BINARY_PROBE_BYTES = 8000  # Git does not merge a file that has a null byte within this many.

_LFS_POINTER = re.compile(
    rb"version https://(git-lfs|hawser)\.github\.com/spec/v1\r?\n(ext-.*\n)*"
    rb"oid sha256:[0-9a-f]{64}\r?\nsize [0-9]+\s*"
)
# The fields of `raftkv/api/wire/problems.py`, in their order.
_PROBLEM = re.compile(rb'\s*\{\s*"type": ?"/docs#(\w+)",.*"code": ?"\1",\s*"request_id":', re.DOTALL)
_MARKER = re.compile(rb"^(?:(<{7,}|>{7,}) .*|(={7,})\r?|```.*)$", re.MULTILINE)
_SUBMODULE_PATH = re.compile(rb'^[ \t]*path[ \t]*=[ \t]*"?(.*?)"?[ \t\r]*$', re.MULTILINE)
_SUBMODULE_MODE, _LINK_MODE = b"160000", b"120000"

CONFLICT = "has an unresolved merge conflict; resolve it"
UNFETCHED = "is a Git submodule that was not fetched; run `git submodule update --init --recursive`"


def placeholder_problem(data: bytes | bytearray | mmap) -> str | None:
    """If the whole file stands in for other content, says so and names the remedy."""
    if _LFS_POINTER.fullmatch(data):
        return "is a Git LFS pointer; run `git lfs pull`"
    if data[:10] == b"\0GITCRYPT\0":
        return "is encrypted with git-crypt; run `git-crypt unlock`"
    if problem := _PROBLEM.match(data):
        return f"is an error response of raftkv ({problem[1].decode()}); repeat the request with `curl -f`"
    return None


def conflicts(data: bytes | mmap) -> set[bytes]:
    """Returns the first line of each conflict. That takes all three markers, in order and of one length,
    since each alone is a common decoration. One that begins in a Markdown code block counts as an example."""
    found: set[bytes] = set()
    if b"\0" in data[:BINARY_PROBE_BYTES] or data.find(b"<<<<<<< ") < 0:
        return found
    expected: list[bytes] = []
    openings: list[bytes] = []  # A conflict may begin within another one.
    is_example = False
    for line in _MARKER.finditer(data):
        marker = line[1] or line[2]
        if not marker:
            is_example = not is_example
        elif marker.startswith(b"<") and not is_example:
            openings.append(line[0].translate(None, b"\\\"'").rstrip())  # A file may escape its label.
            expected = [b"=" * len(marker), b">" * len(marker)]
        elif expected == [marker]:
            found.update(openings)
            expected, openings = [], []
        elif expected[:1] == [marker]:
            del expected[0]
    return found


def is_submodule(folder: Path) -> bool:
    for parent in folder.parents:
        try:
            paths = _SUBMODULE_PATH.findall((parent / ".gitmodules").read_bytes())
        except OSError:
            continue
        if any(parent / os.fsdecode(path) == folder for path in paths):
            return True
    return False


def check_index(root: Path, key_of: Callable[[str], str], report: Report) -> None:
    """Reports the faults that only the Git index shows, such as a conflict in a binary file."""
    for entry in _read_index(root, report):
        fields, _, raw_name = entry.partition(b"\t")
        status, mode, _, stage = fields.split()
        name, path = key_text(raw_name), root / os.fsdecode(raw_name)
        if stage != b"0":
            report(Doubt(f"file {name!r} {CONFLICT} and run `git add`"))
        elif status == b"S" and not path.exists():
            problem = f"the sparse checkout omits {name!r}; run `git sparse-checkout disable`"
            report(MaybeOmitted(problem, key_of(name)))
            report(MaybeOmitted(problem, f"{name}/"))  # It may be a link to a directory.
        elif mode == _SUBMODULE_MODE and not any(path.glob("*")):
            # A job may remove the folder. If it is empty and `.gitmodules` names it, the reader rejects it.
            report(MaybeOmitted(f"{name!r} {UNFETCHED}", f"{name}/"))
        elif mode == _LINK_MODE and not path.is_symlink() and _names_a_file(path):
            problem = f"the symbolic link {name!r} was checked out as text; set core.symlinks"
            report(SuspectValue(problem, key_of(name)))
            report(MaybeOmitted(problem, f"{name}/"))


def _names_a_file(path: Path) -> bool:
    target = os.fsdecode(path.read_bytes()) if path.is_file() else ""
    return bool(target) and os.path.exists(path.parent / target)


def _read_index(root: Path, report: Report) -> list[bytes]:
    repository = next(filter(os.path.exists, (folder / ".git" for folder in (root, *root.parents))), None)
    if repository is None:
        return []
    # A repository's own configuration could name any program as its file system monitor.
    command = ["git", "-c", "core.fsmonitor=", "ls-files", "--stage", "-t", "-z"]
    # In a Git hook, these variables may refer to another repository.
    inherited = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")
    environment = {name: value for name, value in os.environ.items() if name not in inherited}
    environment["GIT_ALLOW_PROTOCOL"] = ""  # A partial clone must not fetch anything.
    try:
        listed = subprocess.run(
            command, input=b"", cwd=root, env=environment, capture_output=True, timeout=GIT_TIMEOUT_S
        )
        if listed.returncode == 0:
            return listed.stdout.split(b"\0")[:-1]
        cause = " ".join(listed.stderr.decode(errors="replace").split()) or f"exit code {listed.returncode}"
    except (OSError, subprocess.TimeoutExpired) as error:
        cause = str(error)
    if _may_be_sparse(repository):
        report(MaybeOmitted(f"Git could not check whether the checkout is complete ({cause})"))
    return []


def _may_be_sparse(repository: Path) -> bool:
    """Git keeps a sparse checkout's patterns in this file."""
    with suppress(OSError):  # In a submodule or a linked work tree, `.git` names the real directory.
        target = repository.read_bytes().removeprefix(b"gitdir: ").strip()
        repository = repository.parent / os.fsdecode(target)
    return os.path.exists(repository / "info/sparse-checkout") or not os.path.isfile(repository / "HEAD")
