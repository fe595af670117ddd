"""Simulates watches and leases: watchers move between nodes, and lease holders renew and take a lock.

The real watch cursors and lease deadlines run on the engine of `node.py`, under the faults of `world.py`.
These properties must hold:

- A watcher receives every committed change in its range exactly once and in order, whichever nodes it reads
  from. If its position was compacted, it rereads the state and resumes from there.
- No lease expires, in virtual time, before the end of the TTL that its holder was last promised.
- The tokens of successful fenced writes never decrease.

    python -m tests.sim.coordination --seeds 100
    python -m tests.sim.coordination --mutant all          every mutant must be detected
"""

from __future__ import annotations

import argparse
import contextlib
import inspect
import logging
import random
import sys
import textwrap
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any
from unittest import mock

import msgspec

from raftkv.errors import Compacted, RaftkvError
from raftkv.kv import command, operations
from raftkv.kv.history.bounds import Window
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import Change
from raftkv.kv.operations.fenced import LockLost
from raftkv.kv.operations.leases import LeaseEnded, LeaseGranted
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.record import value
from raftkv.model import Applied, Membership
from raftkv.node.startup import found
from raftkv.raft import engine
from raftkv.raft.core import replication
from raftkv.raft.requests import lease_deadlines
from raftkv.service import watch_feeds, watches
from raftkv.service.watch_feeds import Revision
from raftkv.service.watchers import Taken
from raftkv.service.watches import Watches
from tests.hooks import set_hooks
from tests.sim import mutants
from tests.sim.invariants import Violation
from tests.sim.mutants import Edit, Mutant, planted
from tests.sim.node import (
    MEMBERSHIP_ENTRY,
    NodeHost,
    NodeProcess,
    Reference,
    disk_of,
    membership,
    small_limits,
)
from tests.sim.world import Result, World

LEVEL = 2
CLOCK_RATE_MAX = 2.0  # as in `world.Clock`: how much faster a leader's clock may run than a holder's
KEYS = (b"w/1", b"w/2", b"w/3", b"other")
DRAIN_S = 3.0

Event = tuple[int, bytes, bytes | None]  # (revision, key, value or None for a delete)


@dataclass(frozen=True)
class PlainEncoding:
    """A watch encoding that is easy to decode."""

    def encode(self, changes: Sequence[Change]) -> bytes:
        return msgspec.msgpack.encode(
            [(change.revision, change.key, _value(change.new)) for change in changes]
        )

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        parts = (msgspec.msgpack.decode(part) for _, parts in revisions for part in parts)
        return msgspec.msgpack.encode([change for part in parts for change in part])


def _value(new: bytes) -> bytes | None:
    return None if is_gone(new) else value(new)


class CoordinationHost(NodeHost):
    def _form(self) -> None:
        wal = self.open_wal(self.journal_disk)
        found(wal, founding(self._world.founders))
        wal.close()

    def start(self, owner: Any) -> NodeProcess:
        return CoordinationProcess(self._world, owner, self)


class CoordinationProcess(NodeProcess):
    def _start_engine(self) -> None:
        super()._start_engine()
        assert isinstance(self._world, CoordinationWorld)
        self.engine._first_commands._window = self._world.window
        self.watches = Watches(
            lambda: self.engine.machine,
            self.soon,
            lambda seconds, callback: self._world.scheduler.after(seconds, self.owner, callback),
            self.engine.read_index,
        )
        set_hooks(self.engine, on_applied=self.watches.applied)

    def pause(self, callback: Callable[[], None]) -> None:
        self._world.scheduler.after(0.3, self.owner, callback)


class CoordinationWorld(World):
    def __init__(self, seed: int, nodes: int, **options: Any) -> None:
        rng = random.Random(f"{seed} window")
        self.window = Window(rng.choice((5, 50, 10_000)), 1 << 20, 1 << 40)
        self.committed_events: list[Event] = []
        self.jumps: list[float] = []
        self.ended: dict[int, float] = {}
        self.promised: dict[int, tuple[float, float]] = {}  # lease -> (requested, until)
        self._token = 0
        self._reference = Reference()
        super().__init__(seed, nodes, CoordinationHost, reference=self.apply_reference, **options)
        self._reference.measured_s_max = self.measured_s_max
        self.watchers = [Watcher(self, number) for number in range(4)]
        self.holders = [Holder(self, number) for number in range(4)]
        entry = MEMBERSHIP_ENTRY + msgspec.json.encode(founding(self.founders))
        self.invariants.formed(entry, [disk_of(name) for name in self.founders])
        for _ in range(3):  # Leader pauses and clock jumps are the faults that matter most to leases.
            fault = rng.choice((self._pause_leader, self._jump_leader))
            self.scheduler.after(rng.uniform(1.5, 5.0), None, fault, rng.uniform(1.0, 3.0))

    # --- committed entries ----------------------------------------------------------------------------

    def apply_reference(self, index: int, payload: bytes) -> Hashable:
        machine = self._reference.machine
        before = machine.revision
        if payload[:1] == b"\x00":
            _, commands = command.decode_entry(payload[1:])
            for operation in commands:
                self._check_command(operation)
        fingerprint = self._reference.apply(index, payload)
        if machine.history.window is not None:
            for segment in machine.history.after(max(before, machine.history.floor)):
                for event in zip(segment.revisions, segment.keys, map(_value, segment.news), strict=True):
                    self.committed_events.append(event)
        return fingerprint

    def _check_command(self, operation: operations.Command) -> None:
        """Checks a command just before it is applied."""
        machine = self._reference.machine
        if isinstance(operation, operations.EndLease) and operation.expired:
            lease = machine.leases.get(operation.lease)
            if lease is not None and lease.granted == operation.granted:
                self.ended[operation.lease] = self.scheduler.now
                self.counts["leases ended"] += 1
                self._check_promise(operation.lease)
        if (
            isinstance(operation, operations.Fenced)
            and machine.fencing_token(operation.lock) == operation.token
        ):
            if operation.token < self._token:
                raise Violation("fencing", f"token {operation.token} writes after {self._token}")
            self._token = operation.token
            self.counts["fenced writes"] += 1

    def promise(self, lease: int, requested_at: float, ttl_s: float) -> None:
        until = requested_at + ttl_s / CLOCK_RATE_MAX
        if until > self.promised.get(lease, (0.0, 0.0))[1]:
            self.promised[lease] = (requested_at, until)
        self._check_promise(lease)

    def _check_promise(self, lease: int) -> None:
        ended = self.ended.get(lease)
        requested_at, until = self.promised.get(lease, (0.0, 0.0))
        if ended is None or ended >= until:
            return
        # A clock jump, which a real monotonic clock never makes, counts as one maximal step.
        early_s = sum(lease_deadlines.STEP_S_MAX for jump in self.jumps if requested_at <= jump <= ended)
        if ended + early_s < until:
            raise Violation("lease ended early", f"{lease:x} at {ended:.3f}, promised until {until:.3f}")

    def _pause_leader(self, seconds: float) -> None:
        process = self.processes[self._leader() or self.names[0]]
        if process is not None and not process.owner.paused and not self.settling:
            process.owner.paused = True
            self.scheduler.after(seconds, None, self._resume, process)

    def _jump_leader(self, seconds: float) -> None:
        self.jumps.append(self.scheduler.now)
        self.clocks[self._leader() or self.names[0]].jump(seconds)

    def _fault_clock_jump(self, rng: random.Random, lasts_s: float) -> None:
        self.jumps.append(self.scheduler.now)
        super()._fault_clock_jump(rng, lasts_s)

    # --- the end --------------------------------------------------------------------------------------

    def _heal(self) -> None:
        super()._heal()
        for holder in self.holders:
            holder.stopping = True

    def _settled(self) -> bool:
        return super()._settled() and not self._reference.machine.leases.count

    def _check_agreement(self) -> None:
        self.scheduler.run(self.scheduler.now + DRAIN_S)
        super()._check_agreement()
        for watcher in self.watchers:
            watcher.check()

    def process(self, rng: random.Random) -> CoordinationProcess | None:
        process = self.processes[rng.choice(self.names)]
        return process if isinstance(process, CoordinationProcess) else None


class Watcher:
    """Watches a prefix, and moves from node to node."""

    def __init__(self, world: CoordinationWorld, number: int) -> None:
        self.position = 0
        self.received: list[Event] = []
        self._since = 0  # it has everything after this revision
        self._world = world
        self._rng = world.rng(f"follower {number}")
        self._prefix = self._rng.choice((b"", b"w/", b"w/1"))
        self._moves_s = self._rng.choice((0.2, 1.0, 5.0))
        self._connection: Connection | None = None
        world.scheduler.after(self._rng.uniform(0.5, 2.0), None, self._move)

    def _move(self) -> None:
        world = self._world
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        process = world.process(self._rng)
        if process is not None and process.engine.machine.history.window is not None:
            machine = process.engine.machine
            if machine.revision >= self.position and (
                not self.position or self.position < machine.history.floor
            ):  # Start over from the current state.
                self.received.clear()
                self._since = self.position = machine.revision
            self._connection = Connection(self, process, self._prefix, self._rng)
            world.counts["watches"] += 1
        world.scheduler.after(self._rng.expovariate(1 / self._moves_s), None, self._move)

    def check(self) -> None:
        expected = [
            event
            for event in self._world.committed_events
            if self._since < event[0] <= self.position and event[1].startswith(self._prefix)
        ]
        if self.received != expected:
            missing = [event for event in expected if event not in self.received]
            raise Violation(
                "watch",
                f"{self._prefix!r} since {self._since}: got {len(self.received)} changes, missing {missing}",
            )


class Connection:
    """A watcher's cursor on one node."""

    def __init__(
        self, watcher: Watcher, process: CoordinationProcess, prefix: bytes, rng: random.Random
    ) -> None:
        self.position = watcher.position
        self._watcher = watcher
        self._process = process
        self._rng = rng
        self._open = True
        self._feed = process.watches.follow(self, ((prefix, prefix_end(prefix)),), PlainEncoding())

    def close(self) -> None:
        if self._open and self._process.owner.alive:
            self._process.watches.leave(self._feed, self)
        self._open = False

    def take(self, *, last: bool) -> Taken:
        if not self._open:
            return Taken.NOT_READING
        if self._rng.random() < 0.1:  # Simulate a slow reader.
            watches = self._process.watches
            self._process.pause(lambda: watches.resume(self._feed, self) if self._open else None)
            return Taken.NOT_READING
        try:
            piece = self._feed.after(self.position)
        except Compacted:
            self.close()
            return Taken.NOT_READING
        self.position = self._watcher.position = piece.position
        if piece.message:
            self._watcher.received += map(tuple, msgspec.msgpack.decode(piece.message))
        return Taken.CAUGHT_UP if self._feed.is_caught_up(piece.position) else Taken.MORE

    def progress(self, revision: int) -> None:
        self._watcher.position = max(self.position, revision)

    def fail(self, error: RaftkvError) -> None:
        self.close()


class Holder:
    """Acquires a lease and a lock, renews and makes fenced writes for a while, then abandons both."""

    def __init__(self, world: CoordinationWorld, number: int) -> None:
        self.stopping = False
        self._world = world
        self._rng = world.rng(f"holder {number}")
        self._ttl_s = self._rng.choice((0.3, 0.8, 2.0))
        self._lease = 0
        self._token = 0
        self._renews_until = 0.0
        world.scheduler.after(self._rng.uniform(0.5, 2.0), None, self._act)

    def _act(self) -> None:
        world, rng = self._world, self._rng
        if self.stopping:
            return
        world.scheduler.after(self._ttl_s * rng.uniform(0.05, 0.3), None, self._act)
        process = world.process(rng)
        if process is None:
            return
        if not self._lease:
            self._submit(process, operations.GrantLease(int(self._ttl_s * 1000)), self._granted)
        elif world.scheduler.now < self._renews_until:
            world.scheduler.after(0.0, process.owner, self._renew, process, self._lease)
            if self._token:
                write = operations.Increment(b"w/1", 1)
                self._submit(process, operations.Fenced(b"lock/", self._token, write), self._wrote)
        else:
            self._lease = self._token = 0

    def _submit(
        self,
        process: CoordinationProcess,
        operation: operations.Command,
        done: Callable[[float, Applied], None],
    ) -> None:
        now = self._world.scheduler.now

        def ended(outcome: Sequence[Applied] | RaftkvError) -> None:
            if not isinstance(outcome, RaftkvError):
                done(now, outcome[0])

        def submit() -> None:
            with contextlib.suppress(RaftkvError):
                process.engine.propose([command.encode(operation)], ended)

        self._world.scheduler.after(0.0, process.owner, submit)

    def _granted(self, requested_at: float, applied: Applied) -> None:
        result = applied.result
        if isinstance(result, LeaseGranted) and not self._lease:
            self._lease = result.lease
            self._renews_until = requested_at + self._rng.uniform(0.0, 3.0)
            self._world.promise(result.lease, requested_at, self._ttl_s)
            process = self._world.process(self._rng)
            if process is not None:
                claim = operations.LeasedPut(b"lock/%x" % result.lease, b"", lease=result.lease)
                self._submit(process, claim, self._claimed)

    def _claimed(self, requested_at: float, applied: Applied) -> None:
        self._token = getattr(applied.result, "revision", 0)

    def _wrote(self, requested_at: float, applied: Applied) -> None:
        if isinstance(applied.result, LockLost | LeaseEnded):
            self._world.counts["lock lost"] += 1

    def _renew(self, process: CoordinationProcess, lease: int) -> None:
        """Mirrors `coordination.keep_alive`."""
        engine, requested_at = process.engine, self._world.scheduler.now
        term = engine.core.term
        if not engine.core.leading or engine.deadlines.keep(lease) is None:
            return

        def confirmed(error: RaftkvError | None) -> None:
            leads = error is None and engine.core.leading and engine.core.term == term
            if leads and engine.deadlines.keep(lease) is not None:
                self._world.counts["leases kept"] += 1
                self._world.promise(lease, requested_at, self._ttl_s)

        with contextlib.suppress(RaftkvError):
            engine.read_index(confirmed)


def founding(names: tuple[str, ...]) -> Membership:
    return msgspec.structs.replace(membership(names), level=LEVEL)


def run_coordination(seed: int, nodes: int = 3, transcript: Callable[[str], None] | None = None) -> Result:
    rng = random.Random(f"{seed} messages")
    with (
        small_limits(random.Random(f"{seed} bounds")),
        mock.patch.object(watch_feeds, "PIECE_BYTES", rng.choice((1, 50, watch_feeds.PIECE_BYTES))),
        mock.patch.object(watch_feeds, "STEP_WORK", rng.choice((0.1, watch_feeds.STEP_WORK))),
    ):
        return CoordinationWorld(seed, nodes, transcript=transcript).run()


# --- mutants ---------------------------------------------------------------------------------------------

MUTANTS = tuple(
    Mutant(name, description, tuple(Edit(*edit) for edit in edits))
    for name, description, *edits in (
        (
            "new-leader-keeps-old-deadlines",
            "a new leader counts a TTL from when it applied the grant",
            (
                engine.Engine,
                "_begin_leading",
                "self.deadlines.restart(leads=True)",
                "self.deadlines._leads = True",
            ),
            (
                engine.Engine,
                "_handle_role_change",
                "self.deadlines.restart(leads=False)",
                "self.deadlines._leads = False",
            ),
        ),
        (
            "renewed-without-a-majority",
            "a partitioned leader confirms lease renewals",
            (
                replication.Replication,
                "confirmed_sequence",
                "return self._majority_reached(",
                "return self.sequence\n    return self._majority_reached(",
            ),
        ),
        (
            "renewed-while-expiring",
            "a lease is renewed although its expiry was already proposed",
            (lease_deadlines.Deadlines, "keep", "or lease in self._ending", ""),
        ),
        (
            "pauses-count",
            "a clock jump counts against a lease's TTL",
            (
                lease_deadlines.Deadlines,
                "_advance_clock",
                "min(self._clock_reading - previous, STEP_S_MAX)",
                "self._clock_reading - previous",
            ),
        ),
        (
            "cached-message-catches-up",
            "a watcher that gets a cached message assumes that it has caught up",
            (watch_feeds.Feed, "is_caught_up", "position >= self._machine().revision", "True"),
        ),
        (
            "woken-too-late",
            "an idle watcher skips the change that woke it",
            (
                watches.Watches,
                "_wake_by_lookup",
                "self._wake(feed, revision - 1)",
                "self._wake(feed, revision)",
            ),
        ),
        (
            "half-a-revision",
            "a message ends in the middle of a revision",
            (watch_feeds.Feed, "_build", "if size >= PIECE_BYTES and revision not in parts:", "if size:"),
            (watch_feeds.Feed, "_build", "self._make_batch(max(parts), ", "self._make_batch(revision, "),
        ),
    )
)


def main() -> int:
    parser = argparse.ArgumentParser(description="Watches and leases in simulated time.")
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--mutant", help="a mutant's name, or all")
    parser.add_argument("--trace", action="store_true")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    seeds = range(options.start, options.start + options.seeds)
    if options.mutant is None:
        return _simulate(seeds, trace=options.trace)
    chosen = [mutant for mutant in MUTANTS if options.mutant in ("all", mutant.name)]
    escaped = [mutant.name for mutant in chosen if not _is_found(mutant, seeds)]
    print(f"{len(chosen)} mutants, {len(chosen) - len(escaped)} found")
    return 1 if escaped or not chosen else 0


def _simulate(seeds: range, *, trace: bool) -> int:
    violations = 0
    counts: dict[str, int] = {}
    for seed in seeds:
        result = run_coordination(seed, transcript=print if trace else None)
        for name, count in result.counts.items():
            counts[name] = counts.get(name, 0) + count
        if result.violation is not None:
            violations += 1
            print(f"seed {seed}: {result.violation}: {result.message[:2000]}", flush=True)
    print(", ".join(f"{count} {name}" for name, count in sorted(counts.items())))
    print(f"{len(seeds)} seeds, {violations} violations")
    return 1 if violations else 0


def _is_found(mutant: Mutant, seeds: range) -> bool:
    for edit in mutant.edits:
        source = textwrap.dedent(inspect.getsource(mutants._function(edit)))
        mutants._SOURCES[edit.owner, edit.name] = source
    with planted(mutant):
        for seed in seeds:
            result = run_coordination(seed)
            if result.violation is not None:
                print(f"{mutant.name:34} seed {seed}: {result.violation}", flush=True)
                return True
    print(f"{mutant.name:34} NOT FOUND in {len(seeds)} seeds", flush=True)
    return False


if __name__ == "__main__":
    sys.exit(main())
