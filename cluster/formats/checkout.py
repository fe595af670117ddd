"""Recognizes what a Git checkout has in place of its real content.

The files are examined directly wherever possible, because a CI job may have a copy of the checkout without
its repository, or a container without Git.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Collection
from mmap import mmap
from pathlib import Path

from cluster.formats.records import Omitted, Unusable, Warn
from raftkv.client.encoding import key_text

GIT_TIMEOUT_S = 60.0
BINARY_PROBE_BYTES = 8000  # Git does not merge a file that has a null byte within this many.

_LFS_POINTER = re.compile(
    rb"version https://(git-lfs|hawser)\.github\.com/spec/v1\r?\n(ext-.*\n)*"
    rb"oid sha256:[0-9a-f]{64}\r?\nsize [0-9]+\s*"
)
_MARKER = re.compile(rb"^(?:(<{7,}|>{7,}) .*|(={7,})\r?|```.*)$", re.MULTILINE)
_SUBMODULE_PATH = re.compile(rb'^[ \t]*path[ \t]*=[ \t]*"?(.*?)"?[ \t\r]*$', re.MULTILINE)
_SUBMODULE_MODE, _LINK_MODE = b"160000", b"120000"

CONFLICT = "has an unresolved merge conflict; resolve it"
UNFETCHED = "is a Git submodule that was not fetched; run `git submodule update --init --recursive`"


def placeholder_problem(data: bytes | bytearray | mmap) -> str | None:
    """If the whole file stands in for content that Git has not produced, says so and names the remedy."""
    if _LFS_POINTER.fullmatch(data):
        return "is a Git LFS pointer; run `git lfs pull`"
    if data[:10] == b"\0GITCRYPT\0":
        return "is encrypted with git-crypt; run `git-crypt unlock`"
    return None


def has_conflict(data: bytes | mmap) -> bool:
    """Requires all three markers, in order and of one length, since each alone is a common decoration. A
    conflict that begins in a Markdown code block is taken for an example."""
    if b"\0" in data[:BINARY_PROBE_BYTES] or data.find(b"<<<<<<< ") < 0:
        return False
    expected: list[bytes] = []
    is_example = False
    for line in _MARKER.finditer(data):
        marker = line[1] or line[2]
        if not marker:
            is_example = not is_example
        elif marker.startswith(b"<") and not is_example:
            expected = [b"=" * len(marker), b">" * len(marker)]
        elif expected == [marker]:
            return True
        elif expected[:1] == [marker]:
            del expected[0]
    return False


def filtered_files(root: Path, paths: Collection[Path]) -> set[Path]:
    """Returns the paths whose real content comes from a Git filter, such as that of LFS or git-crypt."""
    if not paths:
        return set()
    fields = _git(root, "check-attr", "-z", "--stdin", "filter", stdin=b"\0".join(map(os.fsencode, paths)))
    return {
        Path(os.fsdecode(path))
        for path, value in zip(fields[::3], fields[2::3], strict=True)
        if value not in (b"unspecified", b"unset")
    }


def is_submodule(folder: Path) -> bool:
    for parent in folder.parents:
        try:
            paths = _SUBMODULE_PATH.findall((parent / ".gitmodules").read_bytes())
        except OSError:
            continue
        if any(parent / os.fsdecode(path) == folder for path in paths):
            return True
    return False


def check_index(root: Path, warn: Warn) -> None:
    """Warns of the faults that only the Git index shows, such as a conflict in a binary file."""
    for entry in _git(root, "ls-files", "--stage", "-t", "-z"):
        fields, _, raw_name = entry.partition(b"\t")
        status, mode, _, stage = fields.split()
        name, path = key_text(raw_name), root / os.fsdecode(raw_name)
        if stage != b"0":
            warn(Unusable(f"file {name!r} {CONFLICT} and run `git add`"))
        elif mode == _SUBMODULE_MODE and not any(path.glob("*")):
            warn(Omitted(f"{name!r} {UNFETCHED}", f"{name}/"))
        elif status == b"S" and not path.exists():
            warn(Omitted(f"the sparse checkout omits {name!r}; run `git sparse-checkout disable`", name))
        elif mode == _LINK_MODE and not path.is_symlink() and _names_a_file(path):
            warn(Unusable(f"the symbolic link {name!r} was checked out as text; set core.symlinks", name))


def _names_a_file(path: Path) -> bool:
    target = os.fsdecode(path.read_bytes()) if path.is_file() else ""
    return bool(target) and os.path.exists(path.parent / target)


def _git(root: Path, *arguments: str, stdin: bytes = b"") -> list[bytes]:
    """Returns the null-terminated fields of a command's output, or none if Git can't run it in `root`."""
    if not any(os.path.exists(folder / ".git") for folder in (root, *root.parents)):
        return []
    # A repository's own configuration could name any program as its file system monitor.
    command = ["git", "-c", "core.fsmonitor=", *arguments]
    # In a Git hook, these variables may refer to another repository.
    inherited = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")
    environment = {name: value for name, value in os.environ.items() if name not in inherited}
    environment["GIT_ALLOW_PROTOCOL"] = ""  # A partial clone must not fetch anything.
    try:
        listed = subprocess.run(
            command,
            input=stdin,
            cwd=root,
            env=environment,
            capture_output=True,
            check=True,
            timeout=GIT_TIMEOUT_S,
        )
    except (OSError, subprocess.SubprocessError):
        return []
    return listed.stdout.split(b"\0")[:-1]
