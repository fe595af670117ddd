"""Runs the model's workload against real nodes, and checks its history. See `tests/model`."""

from __future__ import annotations

import asyncio
import itertools
import math
import ssl
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from random import Random

from cluster.local import LocalCluster
from raftkv.config.limits import Limits
from raftkv.net.tls.contexts import client_context
from tests.model.history import Call, History, Message, Revision, Violation, Watch
from tests.model.store import EVERYTHING, Get, Put, Range
from tests.model.workload import Auditor, KeyClient, LeakChecker, Role, Session, Watcher, Workload, succeeded

ROLES: dict[type[Role], int] = {KeyClient: 8, Watcher: 4, Session: 4}
LIVE_SECONDS_MAX = 120.0  # After the faults. It only guards against a hang, since the machine may be busy.


class Traffic:
    """Implements `tests.model.protocol.Cluster`. `members` returns the names of the current members."""

    pace = 1.0
    timeout_s_min = 0.0

    def __init__(self, cluster: LocalCluster, members: Callable[[], Sequence[str]], seed: int) -> None:
        self.history = History(time.monotonic, Limits().history_changes_max)
        # A busy machine can delay anything, so the checker's rules for fault-free periods never apply.
        self.history.faults.append((-math.inf, math.inf))
        self.token = ""
        self.stopping = False
        self._cluster = cluster
        self._members = members
        self._seed = seed
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._workload = Workload(self)

    @property
    def endpoints(self) -> list[str]:
        return [self._cluster.api_url(name) for name in self._members()]

    def tls(self, alpn: str) -> ssl.SSLContext | None:
        if self._cluster.tls and alpn not in self._contexts:
            self._contexts[alpn] = client_context(self._cluster.tls_dir / "ca.pem")
            self._contexts[alpn].set_alpn_protocols([alpn])
        return self._contexts.get(alpn)

    def log(self, *words: object) -> None:
        """Does nothing, since the history records everything."""

    def may_be_late(self, client: str, node: str, since: float) -> bool:
        return True

    def store_was_slow(self, since: float) -> bool:
        return True

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """The clients run during the block, which must leave the cluster without faults.

        Raises Violation, possibly in an exception group.
        """
        self.token = self._cluster.token or ""
        recorder = Recorder(self._workload, "recorder", Random(self._seed))
        await recorder.begin()
        self._workload.compacts_up_to = lambda: self.history.log[-1].number
        try:
            async with asyncio.timeout(None) as deadline:
                async with asyncio.TaskGroup() as clients:
                    clients.create_task(recorder.run())
                    for role, count in ROLES.items():
                        for number in range(count):
                            clients.create_task(self._make(role, number).run())
                    yield
                    self.stopping = True
                    deadline.reschedule(asyncio.get_running_loop().time() + LIVE_SECONDS_MAX)
                    await self._make(Auditor).run()
                await self._make(LeakChecker).run()
        except TimeoutError:
            raise Violation(
                "liveness", f"the clients are not done {LIVE_SECONDS_MAX} s after the faults"
            ) from None

    def _make(self, role: type[Role], number: int = 0) -> Role:
        name = f"{role.__name__}{number}"
        return role(self._workload, name, Random(f"{self._seed} {name}"))

    def resumed_after_s(self, moment: float) -> float | None:
        """Returns the time until a put that was sent after `moment` succeeded, or None if none has."""
        later = itertools.takewhile(lambda call: call.invoked > moment, reversed(self.history.calls))
        return min((call.completed - moment for call in later if _wrote(call)), default=None)

    def write_gap(self, start: float, end: float) -> tuple[float, float]:
        """Returns the length and the start of the longest time in which no put succeeded."""
        times = sorted(
            call.completed for call in self.history.calls if start < call.completed < end and _wrote(call)
        )
        return max((after - before, before) for before, after in itertools.pairwise([start, *times, end]))


class Recorder(Watcher):
    """Builds the log of changes from a watch on all keys. The checker verifies that log like any other."""

    async def begin(self) -> None:
        start = (await self.retry_until_response(Get(EVERYTHING))).revision or 1
        self.history.log.append(Revision(start, {}, self.history.now()))
        self.protocol, self.positions, self.slow, self.stay_s = self.rest, {EVERYTHING: start}, False, 1.0

    def open(self, keys: Range, position: int | None) -> Watch:
        return Watch(self.name, keys, position, self.history.now())

    def record_message(self, node: str, watch: Watch, message: Message) -> None:
        if message.kind == "compacted":
            raise Violation("compaction", f"the history was compacted beyond {watch} without a request")
        super().record_message(node, watch, message)
        if message.kind == "events":
            changes = {event.key: event.item for event in message.events}
            self.history.log.append(Revision(message.revision, changes, message.received, message.expired))


def _wrote(call: Call) -> bool:
    return isinstance(call.operation, Put) and succeeded(call)
