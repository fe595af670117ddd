"""Producers and workers share a queue through one fault after another (`--queues`).

The oracles are in `tests/model/queue_history.py`. An upgrade needs two builds, so it is part of
`tests/campaigns/queues.py` instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock

from raftkv.backup.tiered.offload import Marks
from raftkv.client import Client, ClientError, QueueStats
from raftkv.client.queue_protocol import QueueRequests
from raftkv.config.limits import Limits
from raftkv.kv.operations import queues as commands
from raftkv.kv.operations.operation import ALL_KEYS
from raftkv.kv.prefixes import prefix_end
from raftkv.model import Item
from raftkv.service import queue_waiters
from tests.model.history import Violation
from tests.model.queue_clients import QUEUE, TTL_S, name_of, produce, work, work_in_loop, work_in_tasks
from tests.model.queue_history import Event, check_drained, check_idle
from tests.sim.mutants import Edit, read_sources
from tests.sim.program.node import API_PORT
from tests.sim.program.recovery_world import Mutant, Unobserved
from tests.sim.program.shape import Shape
from tests.sim.program.values import ValueShape
from tests.sim.program.world import SETTLE_S, STORE_LAG_S, World, run_program
from tests.sim.world import Result

RECOVERY_S = 10.0  # By then, a long poll on a connection that was silently dropped has timed out.
WAKE_S = 0.7  # Without faults, an idle worker has claimed a ready job by then.


class QueueWorld(World):
    def __init__(
        self, seed: int, nodes: int, directory: Path, transcript: Callable[[str], None] | None
    ) -> None:
        values = replace(
            ValueShape.of(Random(seed)), marks=Marks(0, 1 << 30), value_bytes_min=1_024, pack_bytes=1 << 20,
            part_bytes=1 << 20, flagged=nodes, large=False, switches=False,
        )  # fmt: skip
        shape = replace(
            Shape.of(seed), scenario="disaster", plot=(), busy=False, values=values, election_timeout_ms=800,
            heartbeat_ms=200, snapshot_entries_max=150, segment_bytes_max=1 << 20, thresholds={},
            limits=Limits(history_changes_max=10), route="forward",
        )  # fmt: skip
        with mock.patch.object(Shape, "of", return_value=shape):
            super().__init__(seed, nodes, directory, transcript)
        self.committed_log._record = lambda _: None  # The checker of the key-value model is not used.
        self._events: list[Event] = []
        self._rolled_back = (0.0, 0.0)
        self._rng = self.rng_of("queues")

    @property
    def operations(self) -> int:
        return len(self._events)

    def run(self) -> None:
        self._start_nodes()
        self._administer(
            lambda client: client.queue("later").put("", delay_s=86_400, idempotency_key="later")
        )
        self._start("producer", produce)
        self._start_workers()
        self._expect("a completed job", lambda: self.counts["completed"])
        faults = [
            self._kill_leader,
            self._pause_leader,
            self._lose_responses,
            self._disturb_workers,
            self._fill_quota,
            self._restore_all,
        ]
        for fault in self._rng.sample(faults, len(faults)):
            self.log("fault", fault.__name__)
            fault()
            self._pass(RECOVERY_S)
            self._check_wakeups()
        self._kill("producer")
        self._pass(1.0)
        self._expect("the queue to drain", lambda: not self._items("jobs"))
        self._administer(self._check_history)

    async def _check_history(self, client: Client) -> None:
        dead = [name_of(job.value) async for job in client.queue(QUEUE).jobs("dead")]
        self.counts["dead letter"] += len(dead)
        check_drained(self._events, dead, self._rolled_back)
        later = [(job.state, job.attempts) async for job in client.queue("later").jobs()]
        if later != [("delayed", 0)]:
            raise Violation("delay lost", f"a job that was delayed for a day is {later}")
        if (stats := await client.queue(QUEUE).stats()) != QueueStats(0, 0, 0, len(dead)):
            raise Violation("wrong backlog", f"{stats}, but only {len(dead)} dead letters are left")

    def _check_wakeups(self) -> None:
        for _ in range(4):
            since, ready = self.scheduler.now, self._ready()
            while self.scheduler.now < since + WAKE_S:
                self._pass(0.02)
                ready &= self._ready()
            self.counts["idle worker"] += check_idle(self._events, self._named("worker"), ready, since)

    def _kill_leader(self) -> None:
        self._leader().end(power_cut=self._rng.random() < 0.5)
        self._pass(self._rng.uniform(0.0, 4.0))
        self._start_nodes()

    def _pause_leader(self) -> None:
        process = self._leader().process
        process.pause()
        self._pass(self._rng.uniform(1.0, 9.0))
        process.resume()

    def _lose_responses(self) -> None:
        """Resets all connections of clients just after a write is committed."""
        for _ in range(12):
            leader, ends = self._leader(), self.scheduler.now + 1.0
            revision = leader.raft.machine.revision
            while leader.raft.machine.revision == revision and self.scheduler.now < ends:
                self._pass(0.0001)
            self.network.drop_connections_to(API_PORT)

    def _disturb_workers(self) -> None:
        paused = [self.clients[name] for name in self._named("worker")]
        self._start("worker", work)
        self._expect("a running job", lambda: self._items("fence"))
        for process in paused:
            process.pause()
        self._pass(2 * TTL_S)
        for process in paused:
            process.resume()
        self._pass(2.0)
        self._expect("a running job", lambda: self._items("fence"))
        self._kill("worker")
        self._start_workers()

    def _fill_quota(self) -> None:
        self._kill("worker")
        self._expect("offloaded jobs", lambda: sum(bool(job.reference) for job in self._items("jobs")) > 2)
        self._administer(lambda client: client.set_prefix_quota("shop/", keys_max=0, bytes_max=0))
        self._start_workers()
        self._pass(self._rng.random())
        self._kill_leader()
        self._expect("the full queue to drain", lambda: not self._items("jobs"))
        self._administer(lambda client: client.set_prefix_quota("shop/", keys_max=10**6, bytes_max=10**9))

    def _restore_all(self) -> None:
        lag_s = self.shape.archive_interval_s + STORE_LAG_S
        self._pass(lag_s)
        self._expect("a running job", lambda: self._items("fence"))
        self._rolled_back = (self.scheduler.now - lag_s, self.scheduler.now + 0.1)
        self.store.before_removal = lambda *_: None  # That oracle follows only the first cluster.
        for name, node in self.nodes.items():
            self.lose_disk(node)
            self.nodes[name] = Unobserved(self, node.host, joining=False)
        for node in self.nodes.values():
            self.restore(node)
        self._start_nodes()

    def _start_nodes(self) -> None:
        for node in self.nodes.values():
            node.start()

    def _start_workers(self) -> None:
        for role in (work, work_in_loop, work_in_tasks):
            self._start("worker", role)

    def _start(self, kind: str, role: Callable[..., Awaitable[None]]) -> None:
        async def run(name: str, rng: Random) -> None:
            def report(event: str, job: str, token: int = 0) -> None:
                self.log(name, event, job)
                self.counts[event] += 1
                self._events.append(Event(self.scheduler.now, name, event, job, token))

            async with self.client(timeout_s=5.0) as client:
                if kind == "worker" and rng.random() < 0.5:  # As behind a proxy, it may wait on a follower.
                    client._requests.nodes.note_leader = lambda *_: None
                await role(client, name, rng, report)

        self.start_client(kind, lambda _, name, rng: SimpleNamespace(run=lambda: run(name, rng)))

    def _administer(self, action: Callable[[Client], Awaitable[object]]) -> None:
        async def run(client: Client, *_: object) -> None:
            while True:
                with suppress(ClientError):
                    await action(client)
                    return
                await asyncio.sleep(0.1)

        self._start("admin", run)
        self._expect("the administrator", lambda: not self._named("admin"))

    def _named(self, *kinds: str) -> list[str]:
        return [name for name in self.clients if name.startswith(kinds)]

    def _kill(self, *kinds: str) -> None:
        for name in self._named(*kinds):
            self._client_ended(self.clients[name], 0)

    def _leader(self):
        def leaders() -> list:
            return [node for node in self.nodes.values() if node.formed and node.raft.engine.core.leading]

        self._expect("one leader", lambda: len(leaders()) == 1)
        return leaders()[0]

    def _items(self, folder: str) -> list[Item]:
        prefix = f"{QUEUE}/{folder}/".encode()
        return self._leader().raft.machine.scan(prefix, prefix_end(prefix), ALL_KEYS)

    def _ready(self) -> set[bytes]:
        return {job.key[-12:] for job in self._items("jobs")} - {
            claim.key[-12:] for claim in self._items("taken")
        }

    def _pass(self, seconds: float) -> None:
        self._until(self.scheduler.now + seconds)

    def _expect(self, what: str, condition: Callable[[], object]) -> None:
        deadline = self.scheduler.now + SETTLE_S
        while not condition():
            if self.scheduler.now > deadline:
                raise Violation("no progress", f"waited {SETTLE_S:g} s for {what}")
            self._pass(0.05)


def run_queues(seed: int, nodes: int, transcript: Callable[[str], None] | None = None) -> Result:
    return run_program(seed, nodes, transcript, QueueWorld)


MUTANTS = (
    Mutant(
        "job-wakes-nobody",
        "a job that becomes ready wakes no waiting worker",
        (Edit(queue_waiters._Queue, "take", "self.dispatch()", "pass"),),
    ),
    Mutant(
        "lost-claim-completes",
        "a worker that has lost its claim is told that it has completed the job",
        (
            Edit(
                commands._FinishJob, "apply", "ClaimLost()\n    keys", 'JobFinished(0, "completed")\n    keys'
            ),
        ),
    ),
    Mutant(
        "delay-is-ignored",
        "a delayed job is ready immediately",
        (Edit(QueueRequests, "add", "if delay_s:", "if False:"),),
    ),
    Mutant(
        "put-drops-its-key",
        "a repeated put adds another job",
        (Edit(QueueRequests, "add", "idempotency_key=idempotency_key", "idempotency_key=None"),),
    ),
    Mutant(
        "dead-letter-vanishes",
        "a job is deleted after its last attempt",
        (Edit(commands._KeepJob, "_make_dead_letter", "moved[keys.dead] =", "_ ="),),
    ),
)
read_sources(MUTANTS)
