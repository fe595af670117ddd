"""The node's identity across restarts: `identity.json` in its data directory.

    {"format": 1, "name": "n1", "instance": <32 hex digits>, "founding": null | {cluster, members, instances},
     "sha256": <of the JSON of all other fields, as `_digest` writes them>, "joined": <a membership>}

The *instance* is a random ID of this data directory, which is also called the member's *disk*. `founding` is
the cluster's first membership. `joined` is present on a node that was added to an existing cluster. It is the
membership that added it.

Invariants:
- The instance ID is generated once, for a data directory without a journal or a snapshot. Data without an
  identity is rejected, because its votes and entries were given under an instance ID that is no longer known.
- The file is replaced atomically (written to a temporary file, synced, renamed, and the directory synced), so
  a crash leaves either the old or the new one.
- A cluster's founding becomes durable in the journal's first entry, and is recorded here afterwards.
  `reconcile` repairs a crash between the two. So a `founding` without any data means that the journal was
  lost. A joining node records `joined` here first, because the founding entry does not name it.

A restore fills the directories of several members, and none of them may start before all are complete. So
each has the marker file `restore-unfinished` from `begin_restore` until `end_restore`.

These functions block on the disk. Call them before the event loop starts, or in an executor thread.
"""

from __future__ import annotations

import hashlib
import secrets
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec

from raftkv.errors import READMIT, ConfigError, Fatal
from raftkv.model import Identity, Membership
from raftkv.system.etcd_directory import reject_etcd_directory
from raftkv.system.sync import replace_file, sync_directory

FILE = "identity.json"
UNFINISHED = "restore-unfinished"  # marks a directory whose restore is incomplete
REPLACING = "replacing"  # a marker in the empty data directory of a node that replaces its lost member
FORMAT = 1
DATA_DIRECTORIES = ("journal", "snapshots")


@dataclass(frozen=True, slots=True)
class Stored:
    """The contents of `identity.json`.

    `founding` is the cluster's first membership, or None before this node has formed.

    `joined` is the membership that added this node, if it is not an initial member.
    """

    identity: Identity
    founding: Membership | None
    joined: Membership | None = None


class _File(msgspec.Struct, frozen=True):
    format: int
    name: str
    instance: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    founding: Membership | None
    sha256: str = ""
    joined: Membership | msgspec.UnsetType = msgspec.UNSET


class _Format(msgspec.Struct, frozen=True):
    """Is decoded first, so that a newer format is reported as such and not as damage."""

    format: int


class _Unfinished(msgspec.Struct, frozen=True):
    """The contents of the `restore-unfinished` marker."""

    directories: list[str]  # those that are restored together
    # A random ID of this directory. It is recorded in the backup store under the member's name, so that two
    # machines can't both be restored as that member.
    claimant: str


def generate_id() -> str:
    """Returns 32 unpredictable hex digits, such as the ID of an instance, a cluster or a process."""
    return secrets.token_hex(16)


def load_or_create(directory: Path, name: str, *, generate: Callable[[], str] = generate_id) -> Stored:
    """Returns the identity on this disk, creating it (and the directory) if the disk is empty.

    Raises ConfigError if the disk belongs to another name or to etcd, and Fatal if its owner is unknown.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if (directory / UNFINISHED).exists():
            _finish_or_reject(directory)
        if (directory / FILE).exists():
            return load(directory, name)
        _reject_data_without_identity(directory)
        reject_foreign_directory(directory)
        stored = Stored(Identity(name, instance=generate(), cluster=""), founding=None)
        _write(directory, stored)
    except OSError as error:
        raise Fatal(f"can't read or write the identity in the data directory {directory}: {error}") from error
    return stored


def name_in(directory: Path) -> str:
    """Returns the name of the node that owns this directory, or "" if its identity can't be read."""
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=_File).name
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return ""


def begin_join(directory: Path, stored: Stored, joined: Membership) -> Stored:
    """Records durably that the journal about to be created belongs to this node.

    Its first entry will not name the node. Raises Fatal, after which the node must stop.
    """
    beginning = Stored(stored.identity, founding=None, joined=joined)
    try:
        _write(directory, beginning)
    except OSError as error:
        raise Fatal(f"can't record in {directory / FILE} that this node is joining: {error}") from error
    return beginning


def record_founding(
    directory: Path, stored: Stored, founding: Membership, joined: Membership | None = None
) -> Stored:
    """Records the initial membership durably. Raises Fatal, after which the node must stop."""
    identity = stored.identity
    recorded = Stored(Identity(identity.name, identity.instance, founding.cluster), founding, joined)
    try:
        _write(directory, recorded)
    except OSError as error:
        raise Fatal(f"can't record the cluster bootstrap in {directory / FILE}: {error}") from error
    return recorded


def reconcile(directory: Path, stored: Stored, membership: Membership | None) -> Stored:
    """Reconciles the identity with `membership`, the membership in this disk's snapshot or first log entry.

    Raises like `check_same_node`.
    """
    check_same_node(directory, stored, membership)
    if membership is None or stored.founding is not None:
        return stored
    return record_founding(directory, stored, membership, stored.joined)


def check_same_node(directory: Path, stored: Stored, membership: Membership | None) -> None:
    """Raises Fatal if the identity and the disk's `membership` cannot belong to the same node. A node that
    joined, or was removed and added again, may find a membership that lacks it or names another disk, because
    the later entries have yet to arrive.

    `membership` is None if the disk has neither a snapshot nor a log entry.
    """
    identity = stored.identity
    if membership is None:
        if stored.founding is not None:
            raise Fatal(
                f"{directory / FILE} says that {identity.name} belongs to cluster {identity.cluster}, but "
                f"there is no journal and no snapshot: restore them in their latest state, or {READMIT}"
            )
    elif not _belongs_to(stored, membership):
        raise Fatal(
            f"the data in {directory} belongs to cluster {membership.cluster}, which registered "
            f"{identity.name} as instance {membership.instance(identity.name)}; {FILE} says instance "
            f"{identity.instance}, cluster {identity.cluster or 'none'}: they come from different nodes. "
            "Restore the whole data directory from a single node"
        )


def _belongs_to(stored: Stored, membership: Membership) -> bool:
    identity = stored.identity
    if identity.cluster == membership.cluster:
        return True
    if identity.cluster:
        return False
    # A crash came between the journal's first entry and `record_founding`.
    was_founding = membership.instance(identity.name) == identity.instance
    was_joining = stored.joined is not None and stored.joined.cluster == membership.cluster
    return was_founding or was_joining


def begin_restore(directory: Path, all_directories: Sequence[Path]) -> str:
    """Marks `directory` as being restored together with the others, and returns its random `claimant` ID.

    The markers are removed only once all directories are complete and durable, so one missing marker proves
    that all are complete. The files of an earlier unfinished restore are removed, but its claimant is kept.
    """
    directory.mkdir(parents=True, exist_ok=True)
    marker = _read_unfinished(directory)
    names = [str(path.absolute()) for path in all_directories]
    unfinished = _Unfinished(names, marker.claimant if marker is not None else generate_id())
    replace_file(directory / UNFINISHED, msgspec.json.encode(unfinished) + b"\n")
    (directory / FILE).unlink(missing_ok=True)
    for name in DATA_DIRECTORIES:
        if (directory / name).exists():
            shutil.rmtree(directory / name)
    sync_directory(directory)
    return unfinished.claimant


def unfinished_claimant(directory: Path) -> str | None:
    """Returns the claimant of the unfinished restore in `directory`, or None if there is none."""
    marker = _read_unfinished(directory)
    return None if marker is None else marker.claimant


def _read_unfinished(directory: Path) -> _Unfinished | None:
    """Returns None if there is no marker, or if a crash left it empty."""
    try:
        return msgspec.json.decode((directory / UNFINISHED).read_bytes(), type=_Unfinished)
    except (FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError):
        return None


def end_restore(directory: Path) -> None:
    (directory / UNFINISHED).unlink()
    sync_directory(directory)


def _finish_or_reject(directory: Path) -> None:
    """Removes the marker if that of another directory in the same restore was already removed, which proves
    that all are complete. Otherwise raises Fatal.
    """
    marker = _read_unfinished(directory)
    others = [] if marker is None else [Path(path) for path in marker.directories]
    if not any((path / FILE).exists() and not (path / UNFINISHED).exists() for path in others):
        raise Fatal(
            f"{directory} contains a restore that did not finish: remove the directory, and those of the "
            "other members, and restore again"
        )
    end_restore(directory)


def adopt(directory: Path, name: str, founding: Membership) -> Stored:
    """Gives a restored directory the identity that `founding` has for `name`. Raises OSError."""
    stored = Stored(Identity(name, dict(founding.instances)[name], founding.cluster), founding)
    _write(directory, stored)
    return stored


def load(directory: Path, name: str) -> Stored:
    """Raises OSError, or like `load_or_create`."""
    path = directory / FILE
    content = path.read_bytes()
    try:
        file_format = msgspec.json.decode(content, type=_Format).format
        if file_format != FORMAT:
            raise Fatal(
                f"{path} has format {file_format}, this release reads format {FORMAT}: start the release "
                "that wrote it, or a newer one"
            )
        file = msgspec.json.decode(content, type=_File)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Fatal(
            f"{path} can't be read as an identity ({error}): restore an intact copy, or {READMIT}"
        ) from error
    if file.sha256 != _digest(file):
        raise Fatal(
            f"{path} does not match its own checksum: it was damaged or edited. Restore an intact copy, or "
            f"{READMIT}"
        )
    if file.name != name:
        raise ConfigError(
            f"the data directory {directory} belongs to the node {file.name}, but this node was started as "
            f"{name}: use --name {file.name}, or another --data-dir"
        )
    cluster = file.founding.cluster if file.founding is not None else ""
    joined = None if isinstance(file.joined, msgspec.UnsetType) else file.joined
    return Stored(Identity(name, file.instance, cluster), file.founding, joined)


def reject_foreign_directory(directory: Path) -> None:
    """Raises ConfigError if the directory holds etcd's data, or a whole cluster of `raftkv up`. A new node
    would ignore that data, and bootstrap an empty cluster beside it.
    """
    if (directory / FILE).exists():
        return
    reject_etcd_directory(directory, for_one_node=True)
    if (directory / "up.json").exists():
        raise ConfigError(
            f"--data-dir {directory} contains a whole cluster for `raftkv up`, not a single node. Start it "
            "with that command, or restore again with --config and this node's settings"
        )


def _reject_data_without_identity(directory: Path) -> None:
    for name in DATA_DIRECTORIES:
        inner = directory / name
        if inner.is_dir() and any(inner.iterdir()):
            raise Fatal(
                f"{directory} has no {FILE} but {inner} is not empty: this is the data of a node whose "
                f"identity is lost. Restore {FILE}, or {READMIT}"
            )


def _write(directory: Path, stored: Stored) -> None:
    identity = stored.identity
    joined = msgspec.UNSET if stored.joined is None else stored.joined
    file = _File(FORMAT, identity.name, identity.instance, stored.founding, joined=joined)
    content = msgspec.json.encode(msgspec.structs.replace(file, sha256=_digest(file)))
    replace_file(directory / FILE, msgspec.json.format(content, indent=2) + b"\n")


def _digest(file: _File) -> str:
    return hashlib.sha256(msgspec.json.encode(msgspec.structs.replace(file, sha256=""))).hexdigest()
