"""`raftkv cluster recover --unsafe`: builds a new cluster from the surviving disks after quorum is lost.

It takes the most up-to-date of the surviving logs, and restores that state like a backup. This is unsafe
because the survivors are not a majority: they may lack committed entries, and they can't tell whether their
last entries were committed.

Members of the old cluster stop when they reach the new one, so the command first checks that the majority is
really lost. If the old cluster still serves, the result is only a copy, which leaves the old one running. The
disk is also compared with the running members and the backups (`raftkv/restore/later_writes.py`).

`raftkv cluster abandon` lets an old member start again after an unwanted recovery or restore has stopped it.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

import click

from cluster.commands.arguments import Duration, Number
from cluster.commands.backups.restore import config_option, copy_option, explain_copy, print_serve_commands
from cluster.commands.backups.store_options import (
    LocalDirectory,
    backup_key_option,
    disk_keys,
    encrypt_option,
    exit_on_raftkv_error,
    may_decrypt,
    short_revisions_option,
    skip_lost_option,
)
from cluster.commands.connection import client_settings, security_options
from cluster.commands.members.member_option import member_option, members_from_environment
from cluster.commands.progress import ProgressBar
from cluster.commands.wording import WARNING_PREFIX, findings_only_option, instruct, warn
from cluster.diagnosis.old_members import RETRY_SECONDS, Answers, ask_old_members
from raftkv.backup.reading.moments import text_of
from raftkv.backup.tiered.objects import Objects
from raftkv.config import NONE, unless_none
from raftkv.errors import BadRequest, ClusterReplaced, Fatal
from raftkv.model import DiscardedBackup, Member, Protections
from raftkv.node.copies import Original
from raftkv.node.in_place import locked, old_data_in, set_aside
from raftkv.node.peers.identity import name_in
from raftkv.node.restore import Restored, choose_revisions, keys_for, require_empty, restore
from raftkv.node.salvage import Salvaged, read_salvaged
from raftkv.node.succession import forget_verdict, generate_recovered_id, load_verdict, read_verdict
from raftkv.raft.core.quorum import majority
from raftkv.restore import later_writes
from raftkv.restore.restore import open_store
from raftkv.restore.survivors import count_survivors
from raftkv.restore.values import Destination, copy_to_cluster, has_values
from raftkv.storage.encryption import DiskKeys
from raftkv.system.phrases import counted, inflected

_WARNING = """\
Recovery loses any data that was stored only on the lost disks: the newest acknowledged writes may be missing,
and writes with an unknown outcome may be present. If possible, use a safer alternative. Restart enough failed
nodes with their disks to regain a majority, which loses no data, or restore from a backup store that contains
the archived log (see `raftkv backup restore`)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options:
    """The options of `recover`. Raises UsageError if they contradict each other."""

    unsafe: bool
    copy: bool
    in_place: bool
    assume_lost: bool
    lost_stores: tuple[str, ...]
    strict: bool
    accept_loss: int | None
    wait_s: float
    sources: tuple[Path, ...]
    data_dir: Path
    members: tuple[Member, ...]
    snapshots: str
    values_from: str
    mirror: str
    skip_lost: bool
    short_revisions: bool

    def __post_init__(self) -> None:
        if not self.members:
            raise click.UsageError("Missing option '--member'.")
        if not (self.unsafe or self.copy):
            raise click.UsageError(
                f"{_WARNING}\nIf there is no other way, add --unsafe. To rehearse, add --copy."
            )
        reuses_source = self.data_dir.resolve() in map(Path.resolve, self.sources)
        if self.in_place and (self.copy or len(self.members) > 1 or not reuses_source):
            raise click.UsageError(
                "--in-place needs one --member, a --data-dir that is also a --from, and no --copy"
            )

    @property
    def directories(self) -> dict[str, Path]:
        if len(self.members) == 1:
            return {self.members[0].name: self.data_dir}
        return {member.name: self.data_dir / member.name for member in self.members}

    @property
    def values(self) -> Destination:
        url = unless_none(self.snapshots)
        return Destination.at(url, self.skip_lost) if url else Destination("", self.skip_lost)


@click.command(
    epilog="""\b
Example, after two of three machines are lost. On the third, with its node stopped:
  raftkv cluster recover --unsafe --in-place --config /etc/raftkv/raftkv.toml
  raftkv serve --config /etc/raftkv/raftkv.toml
Then add two new machines, and start their nodes with --join:
  raftkv member add n2 --peer 10.0.0.4:8401 --client-url http://10.0.0.4:8400 --auto-promote
To test recovery on a stopped learner's machine, using different ports:
  raftkv cluster recover --copy --from /var/lib/raftkv --data-dir /var/lib/raftkv-drill \\
    --member n4=127.0.0.1:8501,http://127.0.0.1:8500"""
)
@click.option(
    "--unsafe",
    is_flag=True,
    help="Confirm that a majority is permanently lost, and that the newest writes may be lost too.",
)
@copy_option
@config_option(
    lambda config: {"sources": [config.data_dir], "members": [config.member], "mirror": config.mirror},
    help="Recover the member defined in this `raftkv serve` configuration file. The file provides --from, "
    "--data-dir, --member, --snapshots, --mirror and the encryption keys.",
)
@click.option(
    "--in-place",
    is_flag=True,
    help="Reuse a --from directory as --data-dir. The original data is preserved in "
    "DATA_DIR/before-recovery-N.",
)
@click.option(
    "--assume-lost",
    is_flag=True,
    help="Continue even if a process is listening at an old member's address and its status cannot be "
    "determined, if a majority is running but cannot elect a leader, if the cluster was already replaced, or "
    "if a backup store cannot be read.",
)
@click.option(
    "--lost-store",
    "lost_stores",
    multiple=True,
    metavar="URL",
    help="Continue if this backup store or mirror cannot be read, because it or its key is permanently lost. "
    "Unlike --assume-lost, this disables no other check. Can be repeated.",
)
@click.option(
    "--strict/--no-strict",
    default=True,
    help="Fail if a running member or the backup has later writes than the disk, if a backup store cannot be "
    "read, if starting this node would restore the quorum, or if the disk records an earlier recovery. This "
    "is the default. --no-strict accepts all of these.",
)
@click.option(
    "--accept-loss",
    type=Number(min=0),
    metavar="REVISION",
    help="Discard the reported later writes, unless a source has a higher revision.",
)
@click.option(
    "--wait",
    "wait_s",
    type=Duration(0, 3600),
    default="0s",
    show_default=True,
    metavar="DURATION",
    help="Time to wait for old members that do not respond, in case they are only restarting.",
)
@click.option(
    "--from",
    "sources",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    required=True,
    multiple=True,
    metavar="DIR",
    help="Data directory of a stopped node. Repeat for every surviving directory. The most recent log is "
    "used.",
)
@click.option(
    "--data-dir",
    type=LocalDirectory(),
    required=True,
    help="New data directory. With multiple members, a subdirectory is created for each member.",
)
@member_option(
    "Member of the new cluster, in the same format as for `raftkv serve`. You can start with one member and "
    "add others later. [default: the entry for RAFTKV_NAME in RAFTKV_MEMBER]",
)
@click.option(
    "--snapshots",
    default="",
    envvar="RAFTKV_SNAPSHOTS",
    show_envvar=True,
    metavar="URL",
    help="Backup store to which offloaded values are copied for the new cluster. If this is the old "
    "cluster's backup store or mirror, the values are also read from it.",
)
@click.option(
    "--values-from",
    default="",
    metavar="URL",
    help="Read offloaded values only from this backup store, such as a mirror at the standby site.",
)
@click.option(
    "--mirror",
    default="",
    metavar="URL",
    callback=lambda ctx, option, value: unless_none(value),
    help="Mirror of the old cluster's backup store. Like --snapshots, it is checked for later writes.",
)
@findings_only_option
@skip_lost_option
@short_revisions_option
@backup_key_option
@encrypt_option
@security_options
def recover(members: tuple[Member, ...], **others: Any) -> None:
    """Create a new cluster from the surviving data directories after a permanent loss of quorum. The original
    directories are preserved.

    The new cluster has a new cluster ID, so it rejects old members that come back online. An old member shuts
    down when it finds the new cluster at the address of one of its peers, provided that both use the same
    cluster secret.

    Before recovering, the command contacts the old members at their client URLs. If they still have a leader,
    the new cluster is created as a copy. This check does not require a token, but it does require --cert-file
    if the members use mutual TLS. The command stops if a running member or a backup has later writes.
    """
    options = _Options(members=members or _own_member(), **others)
    with exit_on_raftkv_error(), locked(options.data_dir) if options.in_place else nullcontext():
        if not options.in_place:
            for directory in options.directories.values():
                require_empty(directory)
        keys = disk_keys()
        disk = _choose_disk([read_salvaged(old_data_in(source), keys) for source in options.sources])
        discarded = set[DiscardedBackup]()
        is_copy = options.copy or not _may_replace(options, disk, keys, discarded)
        restored = _create_cluster(options, disk, keys, discarded, is_copy=is_copy)
    _report_recovery(options, disk, restored, is_copy=is_copy)


@click.command(
    epilog="Example: raftkv cluster abandon 5f0c1a9e7b3d42c8000001a3c4d5e6f7 --data-dir /var/lib/raftkv"
)
@click.argument("cluster", metavar="ID")
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    required=True,
    help="Data directory of the original member.",
)
@backup_key_option
@security_options
def abandon(cluster: str, data_dir: Path) -> None:
    """Return a member to its original cluster after it has shut down for the recovered or restored cluster
    ID. The writes of that cluster are not carried over.

    Stop the nodes of the abandoned cluster and move their data aside first. The command fails while one of
    them runs at the address of an original member, because both clusters would accept writes.
    """
    with exit_on_raftkv_error():
        verdict = read_verdict(data_dir)
        if verdict is None or not verdict.is_replaced:
            click.echo(f"no other cluster has stopped a member in {data_dir}: nothing to do")
            return
        if verdict.cluster != cluster:
            raise BadRequest(f"this member has stopped for cluster {verdict.cluster}, not for {cluster!r}")
        own = _old_cluster(read_salvaged(data_dir, disk_keys()))
        answers = _ask(own)
        if answers.successors:
            raise BadRequest(
                f"the new cluster still runs at {', '.join(sorted(answers.successors))}: stop those nodes "
                "and move their data aside first. Nothing was changed."
            )
        forget_verdict(data_dir)
    click.echo(f"abandoned: cluster {cluster}. Start this node to continue with cluster {own.cluster}")


def _own_member() -> tuple[Member, ...]:
    name = os.environ.get("RAFTKV_NAME")
    return tuple(member for member in members_from_environment() if member.name == name)


def _old_cluster(disk: Salvaged) -> Original:
    return Original(disk.recovered.cluster, disk.recovered.source.members)


def _may_replace(options: _Options, disk: Salvaged, keys: DiskKeys, discarded: set[DiscardedBackup]) -> bool:
    """Returns False if the new cluster can be only a copy. Raises BadRequest if it must not be created. Adds
    the backups that it replaces to `discarded`."""
    stopped = {name_in(old_data_in(source)) for source in options.sources}
    answers = _wait_for_answers(_old_cluster(disk), stopped, options.wait_s)
    state = _judge(answers, disk.recovered.source.voters, assume_lost=options.assume_lost)
    _announce(state, answers, in_place=options.in_place)
    if state is not _OldCluster.LOST:
        return False
    click.echo("comparing the disk with the running members and the backup", err=True)
    objections = [] if options.assume_lost else list(_safer_alternatives(disk, answers, stopped))
    objections += _possible_losses(options, disk, answers, keys, discarded)
    _confirm(objections, strict=options.strict or options.accept_loss is not None)
    return True


def _possible_losses(
    options: _Options, disk: Salvaged, answers: Answers, keys: DiskKeys, discarded: set[DiscardedBackup]
) -> list[str]:
    """Describes the later writes and the unreadable stores that the options don't give up."""
    stores = (options.values.url, options.values_from, options.mirror)
    lost = set(map(later_writes.location_of, options.lost_stores))
    problems: list[tuple[str, str]] = []
    later = [
        *later_writes.on_members(disk, answers.positions),
        *later_writes.in_backups(
            disk,
            stores,
            partial(open_store, keys=keys.keys),
            warn,
            lambda *each: problems.append(each),
            discarded.update,
        ),
    ]
    # If two unreadable stores have one name, the mirror's whole URL gives up only the mirror.
    mirror = later_writes.mirror_name(later_writes.location_of(options.mirror))
    if "?" in options.mirror and mirror in dict(problems):
        lost = {
            mirror if url == options.mirror else later_writes.location_of(url) for url in options.lost_stores
        }
    unchecked = []
    for location, problem in problems:
        if options.assume_lost or location in lost:
            warn(problem)
        else:
            option = f"--lost-store {shlex.quote(location)}"
            unchecked.append(f"{problem}. If that backup is permanently lost, add {option}")
    return [*unchecked, *_unaccepted_loss(disk, later, options.accept_loss)]


def _create_cluster(
    options: _Options, disk: Salvaged, keys: DiskKeys, discarded: set[DiscardedBackup], *, is_copy: bool
) -> Restored:
    """Writes the new cluster's values and data directories."""
    cluster, data_dir = generate_recovered_id(), options.data_dir
    if has_values(disk.recovered.machine):
        _copy_values(
            disk, cluster, options.values, keys.keys, source_url=options.values_from, is_copy=is_copy
        )
    choose_revisions(disk.recovered, click.echo, "short" if options.short_revisions else "auto")
    if not is_copy:
        _check_still_lost(_old_cluster(disk), assume_lost=options.assume_lost)
    if options.in_place:
        click.echo(f"kept: the old data, in {set_aside(data_dir)}")
    old = disk.recovered.source
    # A copy must not use the stores of the original.
    has_backups = old.has_backups and not is_copy and options.snapshots != NONE
    has_mirror = has_backups and old.has_mirror
    # Older data doesn't record this, but a node with a key encrypts its backups.
    encrypts_backups = old.protections.encrypts_backups or bool(keys.keys and disk.stores)
    return restore(
        disk.recovered,
        options.directories,
        options.members,
        cluster=cluster,
        abandons=True,
        discarded=discarded,
        copy_of=_old_cluster(disk) if is_copy else None,
        disk_keys=keys_for(keys, click.echo, inherits=disk.is_encrypted and not may_decrypt()),
        protections=Protections(has_backups or None, encrypts_backups, has_mirror=has_mirror),
        owned_like=data_dir if data_dir.exists() and data_dir.stat().st_uid else disk.directory,
    )


def _report_recovery(options: _Options, disk: Salvaged, restored: Restored, *, is_copy: bool) -> None:
    machine = disk.recovered.machine
    if not is_copy:
        instruct(_WARNING)
    survivors = count_survivors(machine, click.echo)
    click.echo(
        f"taken: {disk.directory}, index {disk.last.log_index} of term {disk.last.term}, revision "
        f"{machine.revision}, {counted(survivors.keys, 'key')}; known there to be committed: index "
        f"{disk.committed}"
    )
    if written_at := _last_write_time(disk):
        click.echo(f"last write on that disk: {written_at}")
    click.echo(f"made: cluster {restored.membership.cluster} of {', '.join(options.directories)}")
    uses_store = restored.membership.has_backups or has_values(machine)
    print_serve_commands(options.directories, restored, options.values.url if uses_store else "")
    if is_copy:
        explain_copy(_old_cluster(disk), options.members)
        return
    instruct("Start it with the old secret, or it can't stop old members that come back.")
    instruct("Keep the old data directories until you have checked the new cluster.")
    if machine.tokens.count:
        warn(
            "the lost writes may include revocations, so revoked tokens and withdrawn permissions can be "
            "valid again. Review `raftkv token list` and `raftkv role list`"
        )


def _wait_for_answers(old: Original, stopped: Collection[str], wait_s: float) -> Answers:
    """Asks until the answers rule out a recovery, all members but the `stopped` ones run, or time is up."""
    deadline = time.monotonic() + wait_s
    while True:
        is_last = time.monotonic() >= deadline
        answers = _ask(old)
        silent = {*answers.failures, *answers.unclear}.difference(stopped)
        if is_last or answers.serving or answers.successors or not silent:
            return answers
        time.sleep(RETRY_SECONDS)


class _OldCluster(Enum):
    SERVING = auto()
    REPLACED = auto()  # Another cluster serves at its addresses.
    UNKNOWN = auto()  # A process at one of its addresses may be hiding a leader.
    LOST = auto()


def _judge(answers: Answers, voters: Sequence[str], *, assume_lost: bool) -> _OldCluster:
    if answers.serving:
        return _OldCluster.SERVING
    if assume_lost:
        return _OldCluster.LOST
    if answers.successors:
        return _OldCluster.REPLACED
    return _OldCluster.UNKNOWN if answers.may_hide_leader(voters) else _OldCluster.LOST


def _announce(state: _OldCluster, answers: Answers, *, in_place: bool) -> None:
    """Explains the state of the old cluster. Raises BadRequest if that allows not even a copy."""
    not_lost = f"the majority is not lost: {', '.join(sorted(answers.serving))} still "
    replaced = f"this cluster was already replaced by the one at {', '.join(sorted(answers.successors))}"
    match state:
        case _OldCluster.SERVING if in_place:
            raise BadRequest(f"{not_lost}have a leader. Nothing was changed, so start this node again")
        case _OldCluster.SERVING:
            warning = (
                f"{WARNING_PREFIX}{not_lost}{inflected(len(answers.serving), 'has', 'have')} a leader. The "
                "new cluster will be only a copy. To replace that cluster, stop its nodes and recover again"
            )
            click.echo(warning, err=True)
        case _OldCluster.REPLACED if in_place:
            raise BadRequest(
                f"{replaced}. Nothing was changed. Add this node to that cluster, or stop that cluster first"
            )
        case _OldCluster.REPLACED:
            warn(f"{replaced}. The new cluster will be only a copy")
        case _OldCluster.UNKNOWN:
            _print_answers(answers)
            raise BadRequest(
                f"a process is listening at the address of {', '.join(sorted(answers.unclear))}, but it is "
                "unknown whether the old cluster is still serving. Make its client URL reachable from this "
                "machine, and specify --cert-file if it requires a client certificate. To rehearse, add "
                "--copy. To replace that cluster, stop its nodes, or add --assume-lost"
            )
        case _OldCluster.LOST:
            _print_answers(answers)


def _print_answers(answers: Answers) -> None:
    leaderless = dict.fromkeys(answers.leaderless, "it runs, but has no leader")
    for name, failure in sorted((answers.failures | leaderless | answers.unclear).items()):
        click.echo(f"asked {name}: {failure}", err=True)


def _check_still_lost(old: Original, *, assume_lost: bool) -> None:
    """Asks the old members again, and raises BadRequest if a cluster is serving there. Reading the backup
    store may have taken minutes, in which members may have returned."""
    answers = _ask(old)
    if returned := answers.serving or ([] if assume_lost else answers.successors):
        raise BadRequest(
            f"a cluster has come online at {', '.join(sorted(returned))} during the recovery. No data "
            "directory was changed, so start this node again"
        )


def _safer_alternatives(disk: Salvaged, answers: Answers, stopped: Collection[str]) -> Iterator[str]:
    # Yields each reason why a recovery is unnecessary or harmful, with what to do instead.
    all_voters = disk.recovered.source.voters
    voters = {*answers.leaderless, *stopped}.intersection(all_voters)
    if len(voters) > 1 and len(voters) >= majority(len(all_voters)):
        yield (
            f"the majority is not lost: {', '.join(sorted(voters))} form a quorum, so start them instead, "
            "which loses nothing. If they can't elect a leader, add --assume-lost"
        )
    # `predecessors` lists the clusters that this one has replaced, newest first. A recovery marks the
    # replaced cluster as `abandoned`.
    was_recovered = bool(disk.predecessors) and disk.predecessors[0].abandoned
    if was_recovered and len(all_voters) == 1 and all_voters[0] in stopped:
        yield (
            "this node is already recovered and is the only voter, so start it (with install.sh, omit "
            "--recover). Recovering it again would stop any cluster that was recovered from another member "
            "since. To do so anyway, add --assume-lost. But if you abandoned that recovery and the old "
            "cluster continued, do neither: this disk has none of its later writes, so use one of its members"
        )
    try:
        # This raises ClusterReplaced if the node has recorded that another cluster replaced its own.
        load_verdict(disk.directory)
    except ClusterReplaced:
        yield (
            "this node has stopped because its cluster was already replaced. Add it to the new cluster. If "
            "that cluster is permanently lost too, add --assume-lost"
        )
    except Fatal as error:
        yield str(error)  # The record of a replacement is unreadable. The error says what to do.


def _unaccepted_loss(
    disk: Salvaged, later: Sequence[later_writes.LaterWrites], accepted: int | None
) -> Iterator[str]:
    """Another cluster's revisions are far higher than this one's, so accepting its loss would accept every
    other loss too. That option is therefore offered only after this cluster's own loss has been accepted."""
    remaining = [each for each in later if accepted is None or each.revision > accepted]
    if not remaining:
        for each in later:
            click.echo(f"accepted: the loss of the later writes of {each.source}")
        return
    remaining.sort(key=lambda each: (each.is_other_cluster, -each.revision))
    whose = "the other cluster's" if remaining[0].is_other_cluster else "this cluster's later"
    written_at = _last_write_time(disk)
    yield (
        f"this disk ends at revision {disk.recovered.machine.revision}, "
        + (f"written at {written_at}, " if written_at else "")
        + "and is missing later writes:\n"
        + "".join(f"  {each}\n" for each in remaining)
        + f"To discard {whose} writes, add --accept-loss {remaining[0].revision}"
    )


def _last_write_time(disk: Salvaged) -> str:
    """Returns "" for a disk whose release recorded no times."""
    machine = disk.recovered.machine
    return text_of(machine.history.unix_ms(machine.log_time_ms)) if machine.history.clock else ""


def _confirm(objections: Sequence[str], *, strict: bool) -> None:
    if objections and strict:
        raise BadRequest("\n".join((*objections, "Nothing was changed.")))
    for objection in objections:
        warn(objection)
    instruct(
        f"{WARNING_PREFIX}no old member appears to be serving, so the new cluster will stop those that "
        "connect to it. If this is a rehearsal, don't start it: recover again with --copy",
        err=True,
    )


def _ask(old: Original) -> Answers:
    try:
        tls = client_settings().get("tls")
    except click.UsageError as error:  # The files of a saved `raftkv context` may have been lost too.
        warn(f"connecting without a client certificate: {error.message}")
        tls = None
    return asyncio.run(ask_old_members(old, tls))


def _copy_values(
    disk: Salvaged,
    cluster: str,
    values: Destination,
    keys: Sequence[bytes],
    *,
    source_url: str,
    is_copy: bool,
) -> None:
    """Gives the new `cluster` its own copy of the offloaded values."""
    if not values.url:
        raise BadRequest("this cluster has offloaded values: specify its backup store with --snapshots URL")
    with (
        open_store(source_url or _store_with_values(disk, values.url, keys), keys) as source,
        open_store(values.url, keys) as target,
        ProgressBar(click.echo) as bar,
    ):
        copy_to_cluster(
            disk.recovered,
            cluster,
            bar.report,
            bar.show,
            source=source,
            target=target,
            skip_lost=values.skip_lost,
            shared=False,
            is_copy=is_copy,
        )
        if is_copy and disk.stores is not None and source.id() == disk.stores.primary.id:
            mirrors = [each.url for each in disk.stores.copies]
            remedy = f"Rehearse with --values-from {mirrors[0]}" if mirrors else "Add a --mirror at this site"
            warn(
                f"this rehearsal depends on the primary backup store, {source.url}, for "
                f"offloaded values. A real recovery fails if that store is lost too. {remedy}"
            )


def _store_with_values(disk: Salvaged, url: str, keys: Sequence[bytes]) -> str:
    """Returns the URL to read the old cluster's offloaded values from.

    That is `url`, the new cluster's backup store, if the old cluster used it too or it has a copy of the
    values. Otherwise it is the store that the disk names. Stores are compared by URL, because the id of a
    lost store can't be read. `url` is preferred, because the URL on the disk has no connection options.
    """
    if disk.stores is None:
        return url
    primary = disk.stores.primary.url
    with open_store(url, keys) as store:
        is_the_clusters = store.url == primary
        if is_the_clusters or store.bucket.names(Objects(store.bucket, disk.recovered.cluster).prefix):
            return url
    click.echo(f"values: reading them from the cluster's store, {primary}")
    for mirror in disk.stores.copies:
        click.echo(f"values: to read them from its mirror instead, pass --values-from {mirror.url}", err=True)
    return primary


def _choose_disk(disks: list[Salvaged]) -> Salvaged:
    """Lists the disks, and returns the one with the newest log. Raises BadRequest for a mix of clusters."""
    clusters = {disk.recovered.cluster for disk in disks if disk.recovered.cluster}
    if len(clusters) > 1:
        raise BadRequest(f"the data directories belong to different clusters: {', '.join(sorted(clusters))}")
    for disk in disks:
        click.echo(
            f"found: {disk.directory}, log up to index {disk.last.log_index} of term {disk.last.term}, "
            f"committed at least up to {disk.committed}"
        )
    return max(disks, key=lambda disk: disk.last)
