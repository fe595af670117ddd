"""From a state in memory to the data directories of a new cluster. Blocks.

    Recovered (`backup/recovery.py`, `salvage.py`)      disk, one directory a member
      the state, and its place in the old log   ──►        snapshots/  that state, with the new membership
                                                           journal/    reset to the snapshot's (index, term)
                                                           identity.json

It is a *new* cluster: a new cluster id and a new instance for each member, so that no member of the old one
that wakes up somewhere is taken for one of these. The members are formed already: their identities, their
membership and the one entry in their journals are those that a cluster has which compacted its log at the
snapshot's index. Instances follow from the cluster's id and the member's name, so that directories for
several machines can be made on each of them; `restore_plan.py` keeps those together.

- A directory that holds anything is refused.
- While a restore is under way each directory has a file `restore-unfinished`, and a node refuses to start on
  it; the files go when all directories are complete and durable. The first one to go is what commits: a node
  that finds one beside it gone knows that its own directory is complete as well.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from raftkv.backup.recovery import Progress, Recovered
from raftkv.encryption import NOT_ENCRYPTED, DiskKeys
from raftkv.errors import BadRequest, Fatal
from raftkv.journal.disk import OsDisk
from raftkv.journal.wal import Wal
from raftkv.kv.machine import Machine
from raftkv.kv.operations import CreateToken
from raftkv.kv.operations.users import AuthCommand
from raftkv.kv.tokens import AuthState, IdentityToken
from raftkv.model import Member, Membership
from raftkv.node import startup
from raftkv.peers.identity import UNFINISHED, adopt, begin_restore, draw_id, end_restore
from raftkv.raft import protocol
from raftkv.raft.compaction import PAGE_RECORDS
from raftkv.raft.entries import NO_OP
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.directory import DirectoryStore
from raftkv.snapshot.store import SnapshotWriter

NEW_DISK = "lost+found"  # all that an empty ext4 file system has


@dataclass(frozen=True, slots=True)
class Restored:
    membership: Membership
    manifest: Manifest
    directories: tuple[Path, ...]


def restore(
    recovered: Recovered,
    directories: dict[str, Path],
    members: Sequence[Member],
    *,
    cluster: str = "",
    disk_keys: DiskKeys = NOT_ENCRYPTED,
    claim: Callable[[str, str], None] = lambda name, claimant: None,
    progress: Progress = lambda *_: None,
) -> Restored:
    """Makes `directories`, by name of member; all of the members' or some. `cluster`: the new one's id, 32
    hex digits; drawn where it is empty. `claim(name, claimant)` is called for each directory when all are
    complete, and before any can be started.

    Raises BadRequest for a directory that is not empty, Fatal where the disk refuses, and what `claim` does.
    """
    membership = membership_of(cluster or draw_id(), members, level_of(recovered.machine))
    for name, directory in directories.items():
        assert name in dict(membership.instances), name
        refuse_unless_empty(directory, alone=len(directories) == 1)
    try:
        whole = tuple(directories.values())
        claimants = {name: begin_restore(directory, whole) for name, directory in directories.items()}
        manifest: Manifest | None = None
        first: DirectoryStore | None = None
        for name, directory in directories.items():
            store = DirectoryStore.open(directory / "snapshots", disk_keys)
            if first is None or manifest is None:
                tell = partial(progress, f"writing {name}")
                first, manifest = store, _write_snapshot(store, recovered, membership, tell)
            else:
                _copy_snapshot(first, store, manifest)
            _write_journal(directory / "journal", manifest, disk_keys)
            adopt(directory, name, membership)
        assert manifest is not None
        for name, claimant in claimants.items():
            claim(name, claimant)
        for directory in directories.values():
            end_restore(directory)
    except OSError as error:
        raise Fatal(f"the restore can't write its data directories: {error}") from error
    return Restored(membership, manifest, tuple(directories.values()))


def membership_of(cluster: str, members: Sequence[Member], level: int = 1) -> Membership:
    """Instances follow from the cluster's id and the name."""
    ordered = tuple(sorted(members, key=lambda member: member.name))
    instances = tuple(
        (member.name, hashlib.sha256(f"{cluster}/{member.name}".encode()).hexdigest()[:32])
        for member in ordered
    )
    return Membership(cluster, ordered, instances, level=level)


def refuse_unless_empty(directory: Path, *, alone: bool = False) -> None:
    """`alone`: no other directory is restored with this one, so that one which was not finished may be begun
    again."""
    if not directory.exists():
        return
    if (directory / UNFINISHED).exists():
        if alone:
            return
        raise BadRequest(
            f"{directory} holds a restore that did not finish: remove the directory, and those of the other "
            "members, and restore again"
        )
    if not directory.is_dir() or any(each.name != NEW_DISK for each in directory.iterdir()):
        raise BadRequest(
            f"{directory} is not empty: a restore makes a new cluster and overwrites nothing. To go on with "
            "what is there, start it without a restore. Otherwise give another directory, or move this away"
        )


def _write_snapshot(
    store: DirectoryStore,
    recovered: Recovered,
    membership: Membership,
    progress: Callable[[int, int], None],
) -> Manifest:
    machine = recovered.machine
    image = machine.image()
    writer = SnapshotWriter(
        store,
        cluster=membership.cluster,
        index=machine.applied_index,
        term=recovered.term,
        membership=membership,
        image=image,
    )
    records = 0
    try:
        while page := image.next_page(PAGE_RECORDS):
            writer.write(page)
            records += len(page)
            progress(records, image.records_total)
        return writer.commit()
    finally:
        image.close()


def _copy_snapshot(source: DirectoryStore, store: DirectoryStore, manifest: Manifest) -> None:
    receiver = store.receive(manifest)
    for number in receiver.missing():
        receiver.write_chunk(number, source.read_chunk(manifest.id, number))
    receiver.commit()


def _write_journal(directory: Path, manifest: Manifest, keys: DiskKeys) -> None:
    """One entry, at the snapshot's index; the term of the old cluster goes on, so that it never repeats."""
    wal = Wal.open(OsDisk(directory), keys=keys)
    try:
        wal.setCurrentTerm(manifest.term, None)
        wal.reset(manifest.index, manifest.term, NO_OP)
        startup.sync(wal)
    finally:
        wal.close()


def level_of(machine: Machine) -> int:
    """The lowest level of the protocol whose releases can read this state."""
    if machine.tokens.state != AuthState():  # the newest users, even with data from before level 5
        return max(machine.level, AuthCommand.since)
    if machine.history.window is None:
        return 1
    if machine.level:
        return machine.level
    tokens = machine.tokens
    if tokens.roles or any(
        isinstance(each, IdentityToken) or CreateToken(each).level >= protocol.WITH_ROLES for each in tokens
    ):
        return protocol.WITH_ROLES
    return protocol.WITH_OWNED_KEYS if tokens.count else protocol.WITH_HISTORY
