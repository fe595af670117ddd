"""A directory: each file is a key, and its bytes are the value.

Not every key is a safe path: consider `../x`, `/etc/x`, `a` beside `a/b`, or `A` beside `a` on macOS. An
export gives such a file another name, and records its key in a manifest, along with content types and
expiries. Neither an export nor an import ever leaves the directory.
"""

from __future__ import annotations

import json
import mmap
import os
import re
import shutil
import tempfile
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import accumulate
from operator import attrgetter
from pathlib import Path

import msgspec

from cluster.formats import checkout
from cluster.formats.records import (
    FILE_BYTES_MAX,
    Doubt,
    Entry,
    FormatError,
    MaybeOmitted,
    Record,
    Report,
    SuspectValue,
    file_digest,
    put,
)
from raftkv.client.encoding import key_bytes, key_text
from raftkv.model import DEFAULT_CONTENT_TYPE
from raftkv.system.text_files import read_text

MANIFEST = ".raftkv-export.json"
NAME_BYTES_MAX = 200  # Leaves space for a suffix below the usual limit of 255.
PATH_BYTES_MAX = 600  # Leaves space for the directory's own path below macOS's limit of 1,024.
DEPTH_MAX = 32  # The rest of a deeper key becomes part of its file's name.

_METADATA = {".git", ".hg", ".svn", ".ds_store", MANIFEST}
# Kubernetes keeps the files of a mounted ConfigMap in these folders, and links to them.
_CONFIG_MAP_FOLDER = re.compile(r"\.\.(data(_tmp)?|[0-9]{4}_.*)")
# Control characters, both kinds of slashes, and the surrogates that stand for bytes which are not UTF-8.
_UNSAFE = re.compile("[\x00-\x1f\x7f/\\\\\ud800-\udfff]")


class _Original(msgspec.Struct, omit_defaults=True):
    """What the manifest records about one file."""

    key: str
    content_type: str = DEFAULT_CONTENT_TYPE
    sha256: str = ""  # It is set if the stored value itself looks like a file of a broken checkout.
    expires_in_ms: int | None = None


class Manifests:
    """The manifests below a directory, which may hold several exports. Each describes its own folder."""

    def __init__(self, root: Path) -> None:
        self._of_folder = cache(lambda folder: _read_manifest(root, folder + MANIFEST))

    def original(self, name: str) -> _Original:
        for folder in reversed(["", *accumulate(f"{part}/" for part in name.split("/")[:-1])]):
            if found := self._of_folder(folder).get(name.removeprefix(folder)):
                return msgspec.structs.replace(found, key=folder + found.key)
        return _Original(name)

    def key_of(self, name: str) -> str:
        """Returns the key that depends on a file. For a manifest, that is its whole folder."""
        return name.removesuffix(MANIFEST) if Path(name).name == MANIFEST else self.original(name).key


def read(root: Path, report: Report) -> Iterator[Record]:
    """Reads one file at a time. Raises OSError or FormatError."""
    root = root.resolve()
    manifests = Manifests(root)
    names: dict[str, str] = {}  # Maps each key to its file.
    for relative in _files("", (root,), report):
        name, path = key_text(os.fsencode(relative)), os.path.join(root, relative)
        original = manifests.original(name)
        other = names.setdefault(original.key, name)
        if other != name and file_digest(root / os.fsdecode(key_bytes(other))) != file_digest(path):
            raise FormatError(
                f"the files {other!r} and {name!r} are both the key {original.key!r}; remove one"
            )
        location = f"file {name!r}"
        with open(path, "rb", buffering=0) as file:
            # The import streams such a large file later.
            if os.fstat(file.fileno()).st_size > FILE_BYTES_MAX:
                record = put(location, original.key, b"", original.content_type)._replace(file=Path(path))
                problem = _file_problem(Path(path))
            else:
                record = put(location, original.key, file.read(), original.content_type)
                problem = _problem(record.operation["value"])
        if problem and file_digest(path) != original.sha256:
            report(SuspectValue(f"{location} {problem}", original.key))
        yield record._replace(expires_in_ms=original.expires_in_ms)


def _problem(data: bytes | mmap.mmap) -> str | None:
    return checkout.CONFLICT if checkout.conflicts(data) else checkout.placeholder_problem(data)


def _file_problem(path: Path) -> str | None:
    """Examines a file that may exceed the memory. Not every file system can map one."""
    with (
        suppress(OSError),
        path.open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
    ):
        return _problem(data)
    return None


def _read_manifest(root: Path, name: str) -> dict[str, _Original]:
    path = Path(os.path.realpath(root / os.fsdecode(key_bytes(name))))
    if not path.is_relative_to(root):
        raise FormatError(f"{name} must not be a symbolic link that leaves the directory")
    try:
        return msgspec.convert(json.loads(read_text(path)), dict[str, _Original])
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (ValueError, msgspec.MsgspecError) as error:
        raise FormatError(f"{name} is damaged: {error}") from None


def _files(folder: str, ancestors: tuple[Path, ...], report: Report) -> Iterator[str]:
    """Yields the relative paths of the files below `folder`, which is empty or ends with a slash.

    `ancestors` has the real paths from the root to the folder, to detect a cycle. Symbolic links within the
    root are followed. An ordinary file gets no `Path` and no `stat`, which would cost more than reading it.
    """
    root = ancestors[0]
    with os.scandir(root / folder) as listing:
        entries = sorted(listing, key=attrgetter("name"))
    for entry in entries:
        name = folder + entry.name
        if _is_metadata(entry.name):
            continue
        if entry.is_file(follow_symlinks=False):
            yield name
            continue
        path, target = Path(entry), Path(os.path.realpath(entry))
        if not target.is_relative_to(root):
            raise FormatError(f"{name!r} is a symbolic link that leaves the directory; copy or remove it")
        if target in ancestors or not path.exists():
            raise FormatError(f"{name!r} is a broken or circular symbolic link")
        if path.is_dir():
            if all(_is_metadata(child.name) for child in path.iterdir()):
                prefix = key_text(os.fsencode(name)) + "/"
                if checkout.is_submodule(target):
                    report(Doubt(f"{name!r} {checkout.UNFETCHED}"))
                else:  # Its files may have been removed on purpose, or be on a volume that is not mounted.
                    report(MaybeOmitted(f"the directory {name!r} is empty", prefix))
            yield from _files(f"{name}/", (*ancestors, target), report)
        elif path.is_file():
            yield name
        else:
            report(MaybeOmitted(f"{name!r} is not a regular file"))


def _is_metadata(name: str) -> bool:
    return name.lower() in _METADATA or bool(_CONFIG_MAP_FOLDER.fullmatch(name))


def write(entries: Sequence[Entry], root: Path) -> None:
    """Creates the directory completely or not at all. Raises OSError or FormatError."""
    root = root.resolve()
    if root.exists() and (not root.is_dir() or any(root.iterdir())):
        raise FormatError(f"{root} exists and is not an empty directory")
    partial = Path(tempfile.mkdtemp(prefix=f"{root.name}.partial-", dir=root.parent))
    try:
        manifest = {}
        for entry, name in zip(entries, _paths([entry.key for entry in entries]), strict=True):
            path = partial / os.fsdecode(name.encode())
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("xb") as file:
                if entry.copy_to is None:
                    file.write(entry.value)
                else:
                    entry.copy_to(file)
            problem = _problem(entry.value) if entry.copy_to is None else _file_problem(path)
            digest = file_digest(path) if problem else ""
            original = _Original(entry.key, entry.content_type, digest, entry.expires_in_ms)
            if original != _Original(name):
                manifest[name] = msgspec.to_builtins(original)
        if manifest:
            (partial / MANIFEST).write_text(json.dumps(manifest, indent=2) + "\n")
        partial.replace(root)
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def _paths(keys: Sequence[str]) -> list[str]:
    """Returns a distinct relative path for each key. Folders get their names first, then files."""
    used: set[str] = set()  # the paths so far, after `_fold`
    suffixes = Counter[str]()  # the last N of PATH~N, so that many collisions don't take quadratic time
    folders: dict[tuple[str, ...], str] = {(): ""}  # the path of each folder, by its segments

    def allocate(parent: str, segment: str) -> str:
        path = preferred = parent + _safe_name(segment)
        while _fold(path) in used:
            suffixes[preferred] += 1
            path = f"{preferred}~{suffixes[preferred]}"
        used.add(_fold(path))
        return path

    split = [_segments(key) for key in keys]
    for segments in split:
        for depth in range(1, len(segments)):
            folder = segments[:depth]
            if folder not in folders:
                folders[folder] = allocate(folders[folder[:-1]], folder[-1]) + "/"
    return [allocate(folders[segments[:-1]], segments[-1]) for segments in split]


def _segments(key: str) -> tuple[str, ...]:
    """Splits a key into folders and a file. A key that is too long for a path becomes a single file."""
    if len(key_bytes(key)) > PATH_BYTES_MAX:
        return (key,)
    return tuple(key.split("/", DEPTH_MAX))


def _safe_name(segment: str) -> str:
    name = _UNSAFE.sub("_", segment).encode()[:NAME_BYTES_MAX].decode(errors="ignore")
    return "_" + name if name in ("", ".") or name.startswith("..") or _is_metadata(name) else name


def _fold(path: str) -> str:
    """Returns the same string for paths that a case-insensitive file system treats as one."""
    return unicodedata.normalize("NFD", path).casefold()
