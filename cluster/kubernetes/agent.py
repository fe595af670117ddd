"""The part of the command that runs in a pod, with a node's environment, credentials and mounts.

It reads one `Call` as JSON from stdin, so that no token appears in a command line or in Kubernetes' audit
log. It prints the result as JSON, or else a message on stderr.

The command and the image may be of different releases. Calls and results may therefore gain optional fields,
which the other side ignores, but must not change otherwise.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, assert_never

import msgspec

from cluster.commands.exit_codes import EXIT_OTHER, EXIT_UNAVAILABLE, EXIT_USAGE
from cluster.commands.members.reconcile import not_yet
from cluster.diagnosis.old_members import ask_old_members
from cluster.kubernetes.plan import Backup, RecoveryError, RecoveryPlan, Rejected, Stores, Verdict, Volume
from cluster.kubernetes.volume import VolumeFiles
from cluster.kubernetes.workload import Call
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.timeline import Timeline, has_client_writes
from raftkv.client import ClientError, SyncClient, tls_context
from raftkv.client.environment import token_of
from raftkv.config import unless_none
from raftkv.config.secrets import read_backup_keys
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError, JournalLocked, RaftkvError, ReleaseTooOld, SnapshotTooNew
from raftkv.model import Member, Membership
from raftkv.node.copies import Original, load_original
from raftkv.node.in_place import old_data_in
from raftkv.node.peers import identity
from raftkv.node.salvage import read_salvaged
from raftkv.restore.later_writes import location_of, log_end_of, mirror_name
from raftkv.restore.restore import open_store
from raftkv.storage.encryption import DiskKeys


def main() -> None:
    os.umask(0o077)
    call = msgspec.json.decode(sys.stdin.buffer.read(), type=Call)
    try:
        sys.stdout.buffer.write(msgspec.json.encode(Agent(call).run()))
    except ClientError as error:
        if error.problem.code in ("unauthenticated", "forbidden"):
            _exit(EXIT_USAGE, f"{error}\nSpecify an administrator token of this cluster with --token-file")
        _exit(EXIT_UNAVAILABLE, str(error))
    except JournalLocked:
        _exit(EXIT_UNAVAILABLE, "its node is running, but does not respond yet")
    except (RecoveryError, RaftkvError, OSError) as error:
        _exit(EXIT_USAGE if isinstance(error, Rejected) else EXIT_OTHER, str(error))


def _exit(code: int, message: str) -> None:
    sys.stderr.write(f"{message}\n")
    sys.exit(code)


class Agent:
    def __init__(self, call: Call) -> None:
        self._call = call
        self._data_dir = Path(os.environ["RAFTKV_DATA_DIR"])
        self._files = VolumeFiles(self._data_dir)
        self._members: dict[str, Member] = {
            each.name: each for each in SETTING_BY_NAME["member"].parse(call.members)
        }
        self._store = unless_none(os.environ.get("RAFTKV_SNAPSHOTS"))
        self._mirror = unless_none(call.mirror or os.environ.get("RAFTKV_MIRROR"))
        self._urls = _urls_by_name(self._store, self._mirror)
        self._keys, _ = read_backup_keys(_file("BACKUP_KEY"), os.environ)

    def run(self) -> object:
        call = self._call
        match call.operation:
            case "ask":
                return self._ask(self._initial_membership(self._files.data))
            case "examine":
                return self._examine()
            case "backups":
                return self._backups()
            case "drill" | "build":
                assert call.plan is not None
                return self._drill(call.plan) if call.operation == "drill" else self._build(call.plan)
            case "admit" | "replace":
                self._admit(is_forced=call.operation == "replace")
            case "pending":
                view = self._leaders_view()
                return [pod for pod in self._members if pod not in view or view[pod]["promoting"]]
            case "hold" | "commit" | "clear" | "release":
                getattr(self._files, call.operation)()
            case _:
                assert_never(call.operation)
        return None

    def _examine(self) -> Volume:
        pod = self._call.pod
        try:
            os.listdir(self._data_dir.parent)
        except OSError as error:
            return Volume(pod=pod, state="unusable", problem=str(error))
        if not os.access(self._data_dir.parent, os.W_OK):
            return Volume(pod=pod, state="unusable", problem="it is not writable")
        try:
            directory = old_data_in(self._files.data)
            if (initial := self._initial_membership(directory)) is None:
                return self._volume(state="empty")
            if running := self._ask(initial):
                return running
            disk = read_salvaged(directory, DiskKeys(self._keys, encrypts=False))
        except (ConfigError, JournalLocked, ReleaseTooOld, SnapshotTooNew):  # The data may well be intact.
            raise
        except (RaftkvError, OSError) as error:
            return self._volume(state="damaged", problem=str(error))
        machine = disk.recovered.machine
        return self._volume(
            state="stopped",
            cluster=initial.cluster,
            predecessors=tuple(each.cluster for each in disk.predecessors),
            revision=machine.revision,
            has_writes=has_client_writes(machine.revision, lambda: not machine.keys),
            log_end=tuple(disk.last),
            voters=disk.recovered.source.voters,
            members=disk.recovered.source.names,
        )

    def _initial_membership(self, directory: Path) -> Membership | None:
        """Returns None if the directory belongs to no cluster yet. Raises Fatal if no node could use it."""
        has_files = any((directory / each).exists() for each in (identity.FILE, identity.UNFINISHED))
        if not has_files and not any(any(directory.glob(f"{each}/*")) for each in identity.DATA_DIRECTORIES):
            return None
        return identity.load_or_create(directory, self._call.pod).founding

    def _ask(self, initial: Membership | None) -> Volume | None:
        """Returns None unless the node responds. It loads no data, so it can run in the node's container."""
        member = self._members.get(self._call.pod)
        if initial is None or member is None:
            return None
        answers = asyncio.run(ask_old_members(Original(initial.cluster, (member,)), _tls()))
        if (position := answers.positions.get(member.name)) is None or answers.unclear:
            return None
        members, status = [], {}
        if answers.serving or position.revision:  # A node that has received no data yet knows no token.
            with self._client() as client:
                members = client.cluster(member.client_url)["members"]
                status = client.status(member.client_url)
        return self._volume(
            state="serving" if answers.serving else "leaderless",
            cluster=initial.cluster,
            predecessors=tuple(each.cluster for each in initial.predecessors),
            revision=position.revision,
            has_writes=has_client_writes(position.revision, lambda: not status["keys"]),
            log_end=tuple(position.log_end),
            voters=tuple(each["name"] for each in members if each["role"] != "learner"),
            members=tuple(each["name"] for each in members),
            verdict=_verdict_in(status) if status else None,
        )

    def _volume(self, **fields: Any) -> Volume:
        return Volume(pod=self._call.pod, is_held=self._files.is_held, **fields)

    def _backups(self) -> Stores:
        backups = []
        unreadable: dict[str, str] = {}
        for name, url in self._urls.items():
            # Its location identifies a lost store, unless one --lost-store would then give up both.
            lost_name = name if location_of(url) in unreadable else location_of(url)
            try:
                with open_store(url, self._keys) as store:
                    if not (clusters := store.clusters()) and store.id() is None:
                        unreadable[lost_name] = "backup store not found. Is it mounted?"
                    for cluster in clusters:
                        try:
                            backups.append(self._describe(Timeline(store, cluster), name))
                        except RaftkvError as error:  # The other clusters may still be restorable.
                            unreadable[lost_name] = f"cluster {cluster}: {error}"
            except RaftkvError as error:
                unreadable[lost_name] = str(error)
        return Stores(tuple(backups), unreadable)

    def _describe(self, backup: Timeline, store_name: str) -> Backup:
        membership, addresses = backup.last_membership(), {each.peer for each in self._members.values()}
        return Backup(
            url=store_name,
            cluster=backup.cluster,
            predecessors=tuple(backup.predecessors()),
            revision=backup.last_revision,
            has_writes=backup.has_writes,
            log_end=log_end_of(backup),
            time=text_of(backup.last_time_ms),
            is_local=membership is None or any(each.peer in addresses for each in membership.members),
        )

    def _drill(self, plan: RecoveryPlan) -> str:
        if not plan.request.skip_lost_values:
            return _raftkv("backup", "drill", "--nodes=1", *self._source(plan), *_consent(plan))
        with tempfile.TemporaryDirectory() as scratch:  # A drill always fails if values are lost.
            target = (f"--data-dir={scratch}/node", f"--snapshots={scratch}/store", self._member(plan.seed))
            return _raftkv(
                "backup", "restore", "--findings-only", *target, *self._source(plan), *_consent(plan)
            )

    def _build(self, plan: RecoveryPlan) -> tuple[str, str]:
        """Writes the new cluster beside the old data. Returns its ID, and the command's findings."""
        directory = self._files.begin()
        options = [
            f"--data-dir={directory}",
            f"--snapshots={os.environ.get('RAFTKV_SNAPSHOTS', '')}",
            self._member(plan.seed),
            *_consent(plan),
        ]
        if plan.action == "restore":
            output = _raftkv(
                "backup", "restore", "--findings-only", f"--only={plan.seed}", *self._source(plan), *options
            )
        else:
            options += [f"--lost-store={each}" for each in plan.request.lost_stores]
            options += [f"--values-from={self._urls[plan.store]}"] if plan.store else []
            options += [f"--from={self._files.data}", f"--mirror={self._mirror}"]
            output = _raftkv("cluster", "recover", "--findings-only", "--unsafe", *options)
        if load_original(directory) is not None:  # `cluster recover` has made only a copy.
            raise Rejected(f"{output}\na cluster is still serving at the address of an old member")
        return identity.load_or_create(directory, plan.seed).identity.cluster, output

    def _member(self, pod: str) -> str:
        return f"--member={pod}={self._members[pod].peer},{self._members[pod].client_url}"

    def _source(self, plan: RecoveryPlan) -> list[str]:
        return [f"--from={self._urls[plan.store]}", f"--cluster={plan.cluster}", *plan.request.point]

    def _admit(self, *, is_forced: bool) -> None:
        """Lets the pod join with an empty disk. It may have done so itself, with `--replace-lost`."""
        member, view = self._members[self._call.pod], self._leaders_view()
        old = view.get(member.name)
        if old is not None and old["reachable"] and not is_forced:
            return
        votes = old is None or old["role"] != "learner" or old["promoting"]
        with self._client(
            *(each["client_url"] for each in view.values() if each["role"] == "leader")
        ) as client:
            if old is not None:
                client.remove_member(member.name)
            client.add_member(member.name, peer=member.peer, client_url=member.client_url, auto_promote=votes)

    def _leaders_view(self) -> dict[str, dict[str, Any]]:
        """Asks only nodes of the planned cluster. One that is waiting to join would reject any token."""
        plan = self._call.plan
        assert plan is not None
        for member in sorted(self._members.values(), key=lambda each: each.name in plan.replaced):
            if not asyncio.run(ask_old_members(Original(plan.cluster, (member,)), _tls())).serving:
                continue
            with self._client() as client:
                for each in client.cluster(member.client_url)["members"]:
                    if each["role"] == "leader":
                        return {each["name"]: each for each in client.cluster(each["client_url"])["members"]}
        raise not_yet("the cluster has no leader")

    def _client(self, *urls: str) -> SyncClient:
        token = self._call.token or token_of(os.environ, _file("TOKEN"))
        return SyncClient(
            urls or [each.client_url for each in self._members.values()], token=token, tls=_tls()
        )


def _verdict_in(status: Mapping[str, Any]) -> Verdict:
    return Verdict(
        is_leader=status["role"] == "leader",
        has_diverged=bool((status.get("archive") or {}).get("diverged")),
        shortages=tuple(status["room"]["refusing"]),
    )


def _urls_by_name(store: str, mirror: str) -> dict[str, str]:
    """Plans are printed, so they refer to a store by a name that omits the connection options. Pools of two
    Ceph clusters may differ only in those."""
    urls = {location_of(store): store} if store else {}
    if mirror:
        location = location_of(mirror)
        urls[mirror_name(location) if location in urls else location] = mirror
    return urls


def _consent(plan: RecoveryPlan) -> list[str]:
    accepted = plan.request.accept_loss
    loss = [] if accepted is None else [f"--accept-loss={accepted}"]
    return [*loss, "--skip-lost-values"] if plan.request.skip_lost_values else loss


def _raftkv(*arguments: str) -> str:
    result = subprocess.run(
        [sys.executable, "-m", "raftkv", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if result.returncode:
        kind = Rejected if result.returncode == EXIT_USAGE else RecoveryError
        raise kind(
            f"`raftkv {' '.join(arguments[:2])}` exited with code {result.returncode}:\n{result.stdout}"
        )
    return result.stdout


def _file(name: str) -> Path | None:
    path = os.environ.get(f"RAFTKV_{name}_FILE")
    return Path(path) if path else None


def _tls() -> ssl.SSLContext | None:
    return tls_context(_file("CA"), _file("CERT"), _file("KEY")) if _file("CA") else None


if __name__ == "__main__":
    main()
