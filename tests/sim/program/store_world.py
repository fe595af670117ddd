"""Runs in which an operator works on the store and the mirror, under writes and faults of the nodes.

    scripts/campaigns/simulate.py --program --stores --seeds 100

These runs are long, because a move restarts every node, and backups have to expire. So they have the simple
clients of `store_clients.py` instead of the model's, and `recoverability.py` judges the stores. The
invariants of Raft are checked as in every run.
"""

from __future__ import annotations

import contextlib
import random
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import click
from click import testing

from cluster.commands.members.recover import recover
from raftkv.backup.buckets import timeouts
from raftkv.backup.buckets.bucket import Bucket
from raftkv.backup.layout import stored_log
from raftkv.backup.repair import maintenance, mirroring, replica
from raftkv.backup.tiered.offload import Marks
from raftkv.config.load import Config
from raftkv.node.salvage import read_salvaged
from raftkv.restore import restore as restoring
from raftkv.server import wiring
from raftkv.storage.encryption import NOT_ENCRYPTED
from raftkv.storage.journal.disk import OsDisk
from raftkv.storage.journal.opening import read_all
from tests.model.history import Violation
from tests.sim.faults import Fault
from tests.sim.invariants import Entry, Invariants
from tests.sim.program.node import Node
from tests.sim.program.places import Place, with_keys
from tests.sim.program.recoverability import Recoverability
from tests.sim.program.shape import Shape
from tests.sim.program.store_clients import Customer
from tests.sim.program.store_operator import (
    BACKUP_EPISODES,
    DAMAGE_EPISODES,
    EPISODES,
    LAST_EPISODES,
    StoreOperator,
)
from tests.sim.program.values import ValueShape
from tests.sim.program.world import World, run_program
from tests.sim.world import Result

RUN_S_MAX = 400.0
RECORDED_SEEDS = range(300_000, 330_000)  # `test_stores.py` relies on the stories of these.
FAULTS = ("kill", "power_cut", "stop", "pause", "isolate_leader", "reset", "slow_store")


@dataclass(frozen=True, slots=True)
class Story:
    """What the operator does in one run. Like a `Shape`, it depends only on the seed."""

    episodes: tuple[str, ...]
    window_s: float
    is_encrypted: bool
    fault_gap_s: float

    @classmethod
    def of(cls, seed: int) -> Story:
        rng = random.Random(f"{seed} story")
        episodes = rng.choices(list(EPISODES), list(EPISODES.values()), k=rng.randint(1, 3))
        if (second := random.Random(f"{seed} backups")).random() < 0.4 and seed not in RECORDED_SEEDS:
            episodes[second.randrange(len(episodes))] = second.choice(BACKUP_EPISODES)
        if (third := random.Random(f"{seed} damage")).random() < 0.3 and seed not in RECORDED_SEEDS:
            episodes[third.randrange(len(episodes))] = third.choice(DAMAGE_EPISODES)
        for last in LAST_EPISODES:
            if last in episodes:
                episodes = episodes[: episodes.index(last) + 1]
        must_expire = any(episode.startswith(("fill", "expire")) for episode in episodes)
        return cls(
            episodes=tuple(episodes),
            window_s=3.0 if must_expire else rng.choice((3.0, 10.0, 1_000.0)),
            is_encrypted="rekey" in episodes or rng.random() < 0.2,
            fault_gap_s=rng.choice((1.5, 4.0, RUN_S_MAX)),
        )


@dataclass(frozen=True, slots=True)
class Flags:
    store: Place
    mirror: Place | None
    keys: tuple[bytes, ...]
    window_s: float = 0  # instead of the story's


class StoreNode(Node):
    flags: Flags  # for its next start

    def _config(self) -> Config:
        return replace(
            super()._config(),
            snapshots=self.flags.store.address,
            mirror=None if self.flags.mirror is None else self.flags.mirror.address,
            declined=frozenset(["mirror"] if self.flags.mirror is None else []),
            backup_keys=self.flags.keys,
            backup_window=self.flags.window_s or self._world.window_s,
            scrub_interval=4.0,
        )


def _shape(seed: int) -> Shape:
    shape, rng = Shape.of(seed), random.Random(f"{seed} stores")
    values = replace(
        ValueShape.of(rng), marks=Marks(0, 1 << 30), flagged=9, at_once=1_000, part_bytes=32 << 10
    )
    return replace(
        shape,
        scenario="faults",
        plot=(),
        token="",
        route="forward",
        busy=False,
        election_timeout_ms=500,
        heartbeat_ms=100,
        snapshot_entries_max=rng.choice((30, 100_000)),
        segment_bytes_max=1 << 16,
        limits=replace(type(shape.limits)(), history_changes_max=5, value_cache_bytes_max=0),
        thresholds={},
        values=values,
    )


class StoreWorld(World):
    def __init__(
        self, seed: int, nodes: int, directory: Path, transcript: Callable[[str], None] | None
    ) -> None:
        with mock.patch.object(Shape, "of", return_value=_shape(seed)):
            super().__init__(seed, nodes, directory, transcript)
        self.story = Story.of(seed)
        self.window_s = self.story.window_s
        self.places: dict[str, Place] = {}
        self.keys: tuple[bytes, ...] = (b"1" * 32,) if self.story.is_encrypted else ()  # all that were used
        self.flags = Flags(self.new_place(), self.new_place(), self.keys)  # what the operator intends
        self.allowed_stores = {self.flags.store.url}
        self.is_rolled_back = False
        self.pauses_uploads = False
        self.pauses_customer = False
        self.checked_operations = 0
        self.schedule = self._schedule()
        self.oracle = self.committed_log.values = Recoverability(self, self.committed_log.machine)
        for name, node in self.nodes.items():
            self.nodes[name] = StoreNode(self, node.host, joining=False)
            self.nodes[name].flags = self.flags

    @property
    def cluster(self) -> str:
        return self.committed.cluster

    @property
    def operations(self) -> int:
        return self.checked_operations

    def command(self, command: click.Command, line: str) -> testing.Result:
        """Runs a command of `raftkv` with the operator's backup keys."""
        environment = {"RAFTKV_BACKUP_KEY": " ".join(key.hex() for key in self.flags.keys) or None}
        result = testing.CliRunner().invoke(command, line.split(), env=environment, catch_exceptions=False)
        self.log("raftkv", command.name, line.replace(str(self.directory), ""), result.exit_code)
        self.log(result.output.replace(str(self.directory), ""))
        return result

    def new_place(self, like: Place | None = None) -> Place:
        """With `like`, it has the same URL as that place, as a pool of the same name in a second Ceph has."""
        number = len(self.places) + 1
        address = f"memory://store-{number}" if like is None else f"{like.url}?ceph={number}"
        self.places[address] = Place(address)
        return self.places[address]

    def _open_bucket(self, url: str, environment: Any, keys: Sequence[bytes] = ()) -> Bucket:
        return with_keys(self.places.get(url) or Place(url), keys)

    def run(self) -> None:
        self.log(self.story)
        with contextlib.ExitStack() as stack:
            for target, name, value in (
                (wiring, "open_bucket", self._open_bucket),
                (restoring, "open_bucket", self._open_bucket),
                (stored_log, "SEAL_BYTES", 1 << 30 if "expire" in self.story.episodes else 2_000),
                (stored_log, "IDLE_SEAL_BYTES", 1 << 30 if "expire" in self.story.episodes else 500),
                (stored_log, "SECTION_RANGES", 2),
                (timeouts, "MEASURED_BYTES_MIN", 2_000),
                (timeouts, "BLOCKED_READ_S", 1.0),
                (replica, "SUSPECT_MS", 3_000),
                (maintenance, "POLL_S", 0.2),
                (mirroring, "PRUNE_S", 2.0),
            ):
                stack.enter_context(mock.patch.object(target, name, value))
            for node in self.nodes.values():
                node.start()
            self.start_client("customer", Customer)
            self.start_client("operator", StoreOperator)
            self.faults.begin(self.schedule)
            while not self.stopping:
                if self.scheduler.now > RUN_S_MAX:
                    raise Violation("no progress", f"the operator is not done: {self._describe()}")
                self._until(self.scheduler.now + 0.1)

    def _schedule(self) -> list[Fault]:
        rng, at, faults = self.rng_of("faults"), 2.0, []
        while (at := at + rng.expovariate(1 / self.story.fault_gap_s)) < 12.0 * len(self.story.episodes):
            faults.append(Fault(at, rng.choice(FAULTS), rng.expovariate(1 / 0.5), rng.getrandbits(32)))
        return faults

    def recover(self, survivor: StoreNode) -> None:
        """Destroys the other disks, and replaces the survivor's by the result of `raftkv cluster recover`."""
        for node in self.nodes.values():
            if node is not survivor:
                node.lose_disk()
                node.is_held = True
        survivor.end(power_cut=True)
        old, new, member = survivor.directory, survivor.directory.with_suffix(".new"), survivor.member
        with survivor.tool():
            line = (
                f"--unsafe --no-strict --from {old} --data-dir {new} --snapshots {self.flags.store.address} "
                f"--member {member.name}={member.peer},{member.client_url}"
            )
            result = self.command(recover, line)
            if result.exit_code and self.oracle.given_up:  # The history may still refer to those.
                result = self.command(recover, f"{line} --skip-lost-values")
            if result.exit_code:
                raise Violation("recoverability", f"cluster recover failed: {result.output}")
            salvaged = read_salvaged(old)
            journal = read_all(OsDisk(old / "journal"), NOT_ENCRYPTED)
            self.committed = read_salvaged(new).recovered.snapshot.membership
        shutil.rmtree(old)
        new.rename(old)
        self.founders, survivor.joining = (member,), False
        tail = [each for each in journal.entries if each[1] > salvaged.committed]
        self._continue_with(salvaged.committed, tail, journal.term)
        survivor.start()

    def _continue_with(self, index: int, tail: list[Entry], last_term: int) -> None:
        """Starts new oracles. Their log is the committed one up to `index`, and then `tail`.

        The new cluster's first snapshot has the survivor's `last_term`. That is later than the term of its
        last entry if an election had begun.
        """
        before, given_up = self.invariants.committed[:index], self.oracle.given_up
        before += [replace(before[0], term=term, payload=payload, in_term=term) for payload, _, term in tail]
        before[-1] = replace(before[-1], term=last_term)
        self._begin_history()
        self.oracle = self.committed_log.values = Recoverability(self, self.committed_log.machine)
        self.oracle.given_up = given_up
        self.invariants = Invariants(self._apply, voters=self._disks_of_voters(self.committed))
        for at, entry in enumerate(before, 1):
            self.invariants.committed.append(entry)
            self.invariants.fingerprints.append(self.committed_log.apply(at, entry.payload))

    def _apply(self, index: int, payload: bytes) -> Any:
        fingerprint = super()._apply(index, payload)
        store = None if self.committed is None else self.committed.store
        if store is not None and store.url not in self.allowed_stores:
            self.violation = Violation("store", f"the cluster has moved to {store.url}, which nobody wanted")
        return fingerprint


def run_stores(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    return run_program(seed, nodes, transcript, StoreWorld)
