"""A directory of nightly copies in the runs of `history_world.py`, and the oracle for it.

The copies come through a node or from the store, by the code of `raftkv backup download`. Those through a
node are dated by a wrong clock. Meanwhile a client rotates the administrator's token. A run may end with an
automatic restore, after which older disks return.

- A restore yields a state that every copy leads to, and so the live history, or else it stops.
- It doesn't stop while the copies lead to one state, and a copy that leaves it without one fails.
- No prune deletes the last copy of a history.
- No token works that the restored history has revoked or never had, and a rotation locks nobody out.

The oracle knows each committed state's parent, so it doesn't rely on how the product orders backups.
"""

from __future__ import annotations

import contextlib
import io
import shutil
from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

import click
import msgspec

from cluster.backups import latest
from cluster.commands.backups import download, snapshot_sources
from cluster.commands.backups.store_options import exit_on_raftkv_error
from raftkv.backup.layout.snapshots import PublishedSnapshots
from raftkv.backup.layout.store import BackupStore
from raftkv.backup.reading import survey, timeline, tokens
from raftkv.backup.reading.recovery import Target, read_history, recover
from raftkv.backup.repair import check
from raftkv.client import ClientError
from raftkv.errors import BadRequest
from raftkv.kv.machine import Machine
from raftkv.model import Epoch
from raftkv.storage.snapshot.codec import Manifest, encode_manifest
from raftkv.storage.snapshot.store import write_snapshot
from tests.model.history import Violation
from tests.model.workload import Role
from tests.sim.mutants import Edit, read_sources
from tests.sim.program.places import Place, with_keys
from tests.sim.program.recovery_world import Mutant
from tests.sim.program.system import EPOCH_S

if TYPE_CHECKING:
    from tests.sim.program.history_world import HistoryWorld

YEAR_S = 365 * 86_400


class State(NamedTuple):
    log_index: int
    hash: str
    epoch: tuple[Epoch, ...]  # the last one, if any

    @classmethod
    def of(cls, source: Machine | Manifest) -> State:
        if isinstance(source, Manifest):
            return cls(source.index, source.state_hash, (source.epochs or ())[-1:])
        return cls(source.applied_index, source.state_hash.hex(), source.epochs[-1:])


class Facts(NamedTuple):
    parent: State | None
    valid: frozenset[str]  # the IDs of tokens
    revoked: frozenset[str]


class Copy(NamedTuple):
    manifest: Manifest
    known: State  # Its source had the tokens of this state.

    @property
    def state(self) -> State:
        return State.of(self.manifest)


class ServedSnapshot:
    """The client of a node that has this snapshot, and whose state is the oracle's."""

    node = "http://node"

    def __init__(self, world: HistoryWorld, time_ms: int) -> None:
        self._world, core = world, world.leader.core
        self.files = latest.ScratchSnapshot(world.directory, time_ms)
        self.manifest = write_snapshot(self.files, world.oracle.machine.copy(), 1, core.committed_membership)

    def snapshots(self) -> list[dict[str, Any]]:
        return [{"id": self.manifest.id}]

    def snapshot_manifest(self, *_: Any, **__: Any) -> bytes:
        return encode_manifest(self.manifest)

    def snapshot_chunk(self, name: str, number: int, *_: Any, **__: Any) -> bytes:
        return self.files.read_chunk(name, number)

    def token_table(self) -> bytes:
        return msgspec.msgpack.encode(tokens.Download.in_machine(self._world.oracle.machine))

    def status(self, *_: Any, **__: Any) -> dict[str, Any]:
        sources = map(asdict, self._world.leader.raft._stores._related[0].sources)
        return {"cluster_id": self._world.oracle.cluster, "encrypted": False, "restore_sources": [*sources]}


class Copies:
    def __init__(self, world: HistoryWorld) -> None:
        self._world, self._rng = world, world.rng_of("copies")
        self._path = world.directory / "nightly"
        self.place = Place(self._path.as_uri())
        self._store = BackupStore(with_keys(self.place, ()))
        self._facts: dict[State, Facts] = {}
        self._live: dict[int, State] = {}  # by log index
        self._copies: list[Copy] = []  # including the pruned ones
        self._served: ServedSnapshot | None = None

    def note(self, machine: Machine, *, is_restored: bool) -> None:
        """Call this with each committed state."""
        state = State.of(machine)
        if state not in self._facts:
            parent = self._live.get(state.log_index - (not is_restored))
            before = self._facts.get(parent, Facts(None, frozenset(), frozenset()))
            valid = frozenset(each.id for each in machine.tokens)
            self._facts[state] = Facts(parent, valid, before.revoked | (before.valid - valid))
        self._live[state.log_index] = state

    def _leads_to(self, earlier: State, later: State | None) -> bool:
        while later is not None and later != earlier and later.log_index >= earlier.log_index:
            later = self._facts[later].parent
        return later == earlier

    # --- the job --------------------------------------------------------------------------------------------

    def close(self) -> None:
        if self._served is not None:
            self._served.files.close()

    def spend_a_night(self, *, from_store: bool = True) -> None:
        """It is left out with offloaded values, to which two histories give the same names."""
        world, rng = self._world, self._rng
        leader = world.leader
        if world.plot.has_values or leader is None or leader.core.membership.cluster != world.oracle.cluster:
            return
        self._path.mkdir(exist_ok=True)
        self._copy_through_node(is_fresh=self._served is None or not from_store or rng.random() < 0.6)
        if from_store and rng.random() < 0.4:
            self._copy_from_store()
        if rng.random() < 0.4:
            self._prune(rng.randint(1, 2))
        self._check_latest()
        self._check_tokens()

    @contextlib.contextmanager
    def _command(self) -> Iterator[io.StringIO]:
        """Yields the command's standard output."""
        with (
            click.Context(download.download),
            mock.patch.object(latest, "memory_available", return_value=None),
            mock.patch.object(check, "verify_values", return_value={}),  # It needs threads.
            contextlib.redirect_stdout(output := io.StringIO()),
            contextlib.redirect_stderr(io.StringIO()),
        ):
            yield output

    def _download(
        self, source: snapshot_sources.Snapshots, name: str, staleness: str | None
    ) -> tuple[str, bool]:
        """Returns the ID of the copy, or "" if there is none, and whether the command has succeeded."""
        with self._command() as output, contextlib.suppress(SystemExit), exit_on_raftkv_error():
            download.copy_snapshot(source, name, self._path, "table", staleness)
            return output.getvalue().partition(":")[0], True
        return output.getvalue().partition(":")[0], False

    def _copy_through_node(self, *, is_fresh: bool) -> None:
        """Unless it `is_fresh`, the snapshot is that of an earlier night, and only the tokens are current."""
        world = self._world
        if is_fresh or self._served.manifest.cluster != world.oracle.cluster:
            self.close()
            error_s = self._rng.choice((0, 0, -YEAR_S, YEAR_S))
            self._served = ServedSnapshot(world, int((EPOCH_S + world.scheduler.now + error_s) * 1000))
        manifest, now = self._served.manifest, State.of(world.oracle.machine)
        name, has_succeeded = self._download(snapshot_sources._NodeSnapshots(self._served), manifest.id, "")
        if name != manifest.id:
            raise Violation("no copy", f"{manifest.id} was not written")
        self._add(Copy(manifest, now if self._leads_to(State.of(manifest), now) else State.of(manifest)))
        if has_succeeded != self._has_latest():
            raise Violation("wrong exit code", f"the copy {name} {'passed' if has_succeeded else 'failed'}")
        is_current = all(self._leads_to(each.known, now) for each in self._copies)
        if is_current and self._restored_tokens(manifest) != self._facts[now].valid:
            raise Violation("locked out", f"{name} does not have the tokens of its download")

    def _copy_from_store(self) -> None:
        """It may be unreachable, suspended or ambiguous."""
        cluster = self._world.oracle.cluster
        source = snapshot_sources._StoreSnapshots(BackupStore(with_keys(self._world.in_use[0], ())), cluster)
        if name := self._download(source, "latest", None)[0]:
            manifest = PublishedSnapshots(self._store, cluster).manifest(name)
            self._add(Copy(manifest, State.of(manifest)))

    def _add(self, copy: Copy) -> None:
        self._world.log("copied", copy.manifest.id, "with the tokens of", copy.known.log_index)
        self._world.counts["nightly copy"] += 1
        self._copies.append(copy)

    def _prune(self, keep: int) -> None:
        for cluster in self._store.clusters():
            with self._command():
                self._world.log("pruned", snapshot_sources._StoreSnapshots(self._store, cluster).prune(keep))
        kept = self._kept()
        for copy in self._copies:
            if not any(self._leads_to(copy.state, each.state) for each in kept):
                raise Violation("pruned history", f"no copy continues {copy.manifest.id} any more")

    def bring_back_older_disks(self) -> None:
        """An automatic restore replaces the cluster, and then disks from before that return."""
        world, disks = self._world, {}
        if world.plot.has_values or self._rng.random() < 0.7:
            return
        world.counts["older disks after a restore"] += 1
        if not (self._copies and self._has_latest()):  # The operator has followed the advice.
            self.place.destroy()
            self._copies, self._store = [], BackupStore(with_keys(self.place, ()))
        self.spend_a_night(from_store=False)
        world._end_all()
        for node in world.nodes.values():
            shutil.copytree(node.directory, node.directory.with_suffix(".copy"))
            disks[node] = {marker: disk.clone() for marker, disk in node.host.disks.items()}
        world._await_backups()
        world._pass(4.0)
        world.wipe()
        world._await_backups()
        self.spend_a_night(from_store=False)
        world._end_all()
        for node in world.nodes.values():
            shutil.rmtree(node.directory)
            node.directory.with_suffix(".copy").rename(node.directory)
            node.host.disks = disks[node]
        world._start_all()
        world._wait_for(lambda: world.leader is not None, "a leader on the older disks")
        world._pass(0.5)
        self.spend_a_night(from_store=False)

    # --- the oracle -----------------------------------------------------------------------------------------

    def _kept(self) -> list[Copy]:
        catalogues = map(self._store.catalogue, self._store.clusters())
        names = {each.snapshot for catalogue in catalogues for each in catalogue.snapshots}
        return [each for each in self._copies if each.manifest.id in names]

    def _is_latest(self, state: State) -> bool:
        return all(self._leads_to(each.state, state) for each in self._copies)

    def _has_latest(self) -> bool:
        furthest = max(each.manifest.index for each in self._copies)
        return any(self._is_latest(each.state) for each in self._copies if each.manifest.index == furthest)

    def _check_latest(self) -> None:
        try:
            state = State.of(read_history(self._store, "", lambda each: each.state(Target())).machine)
        except BadRequest as error:
            self._world.counts["ambiguous directory"] += 1
            if self._has_latest():
                raise Violation("needless stop", str(error)) from None
        else:
            if not self._is_latest(state):
                raise Violation("guessed history", f"the directory restores entry {state.log_index}")

    def _restored_tokens(self, manifest: Manifest) -> set[str]:
        restored = recover(self._store, Target(manifest.id, manifest.cluster))
        return {each.id for each in restored.machine.tokens}

    def _check_tokens(self) -> None:
        """Restores the last copy of each history, and one more."""
        kept = self._kept()

        def later_than(copy: Copy) -> list[Copy]:
            related = (each for each in kept if each.manifest.cluster == copy.manifest.cluster)
            return [each for each in related if self._leads_to(copy.state, each.state)]

        ends = [copy for copy in kept if all(each.state == copy.state for each in later_than(copy))]
        for copy in (*ends, self._rng.choice(kept)):
            revoked = set().union(*(self._facts[each.state].revoked for each in later_than(copy)))
            if copy in ends:
                revoked |= self._facts[copy.known].revoked
            for token in sorted(self._restored_tokens(copy.manifest)):
                holders = (state for state, facts in reversed(self._facts.items()) if token in facts.valid)
                if token in revoked or not any(self._leads_to(copy.state, each) for each in holders):
                    raise Violation("wrong token", f"{copy.manifest.id} restores {token}")


class TokenRotation(Role):
    cluster: HistoryWorld

    async def work(self) -> None:
        async with self.cluster.client(timeout_s=1.0) as client:
            while True:
                await self.pause(self.rng.uniform(0.5, 4.0))
                with contextlib.suppress(ClientError):
                    older = await client.tokens()
                    await client.create_token("admin", [("admin", "")])
                    for token in older:
                        await client.revoke_token(token["id"])


MUTANTS = (
    Mutant(
        "highest-index-is-latest",
        "a directory restores the copy that is furthest in the log, whatever its history",
        (Edit(timeline, "histories_of", "if precedes(backup, each)", ""),),
    ),
    Mutant(
        "prune-trusts-the-clock",
        "a prune keeps the copies with the latest dates",
        (
            Edit(
                snapshot_sources._StoreSnapshots,
                "_prune_backups",
                "[each.snapshot for each in history.snapshots]",
                "sorted((each.snapshot for each in before), key=time_of)",
            ),
        ),
    ),
    Mutant(
        "restore-outranks-older-disks",
        "an abandoned automatic restore stays the latest while the older disks are behind its source",
        (Edit(survey.Survey, "precedes", "all(precedes(own, each) for own, each in known)", "True"),),
    ),
    Mutant(
        "one-record-of-tokens",
        "the last download's tokens serve the whole directory",
        (
            Edit(tokens, "_load_download", "upload.download_object", "upload.name[:32] + '.tokens'"),
            Edit(tokens, "_with_downloads", "if precedes(newest, each)", ""),
            Edit(
                download,
                "save_download",
                "before.tables if before else ()",
                "()",
            ),
            Edit(
                download, "save_download", "load(upload.download_object", "load(upload.name[:32] + '.tokens'"
            ),
            Edit(
                download, "save_download", "save(upload.download_object", "save(upload.name[:32] + '.tokens'"
            ),
        ),
    ),
    Mutant(
        "node-lists-only-token-ids",
        "a download through a node revokes the old administrator's token, and lacks the new one",
        (Edit(snapshot_sources._NodeSnapshots, "tokens", "precedes(snapshot, current)", "False"),),
        seed=2,
    ),
)
read_sources(MUTANTS)
