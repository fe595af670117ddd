"""Runs the model's workload against real nodes, and checks its history. See `tests/model`."""

from __future__ import annotations

import asyncio
import itertools
import math
import ssl
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

from raftkv.config.limits import Limits
from raftkv.net.tls.contexts import client_context
from tests.model.checker import check
from tests.model.history import Call, History, Message, Revision, Violation, Watch
from tests.model.library import PipeliningClient
from tests.model.patient import PatientClient, derive_log
from tests.model.store import EVERYTHING, Get, Put, Range
from tests.model.workload import Auditor, KeyClient, LeakChecker, Role, Session, Watcher, Workload, succeeded
from tests.support.local_cluster import LocalCluster

ROLES: dict[type[Role], int] = {KeyClient: 8, Watcher: 4, Session: 4, PipeliningClient: 1}
LIVE_SECONDS_MAX = 120.0  # After the faults. It only guards against a hang, since the machine may be busy.


class RealCluster:
    """Implements `tests.model.protocol.Cluster`. `urls` returns those of the current members."""

    pace = 1.0
    timeout_s_min = 0.0

    def __init__(self, urls: Callable[[], Sequence[str]], seed: int, ca: Path | None = None) -> None:
        self.history = History(time.monotonic, Limits().history_changes_max)
        # A busy machine can delay anything, so the checker's rules for fault-free periods never apply.
        self.history.faults.append((-math.inf, math.inf))
        self.token = ""
        self.stopping = False
        self._urls = urls
        self._seed = seed
        self._ca = ca
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._workload = Workload(self)

    @property
    def endpoints(self) -> Sequence[str]:
        return self._urls()

    def trust(self, ca: Path) -> None:
        """Makes new connections use TLS."""
        self._ca = ca

    def tls(self, alpn: str) -> ssl.SSLContext | None:
        if self._ca is not None and alpn not in self._contexts:
            self._contexts[alpn] = client_context(self._ca)
            self._contexts[alpn].set_alpn_protocols([alpn])
        return self._contexts.get(alpn)

    def log(self, *words: object) -> None:
        """Does nothing, since the history records everything."""

    def may_be_late(self, client: str, node: str, since: float) -> bool:
        return True

    def upload_s(self, node: str, since: float) -> float:
        return 0.0  # Real clusters get no large values.

    def store_was_slow(self, since: float) -> bool:
        return True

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


class Traffic(RealCluster):
    """Every kind of client, in every protocol. `members` returns the names of the current members."""

    def __init__(self, cluster: LocalCluster, members: Callable[[], Sequence[str]], seed: int) -> None:
        ca = cluster.tls_dir / "ca.pem" if cluster.tls else None
        super().__init__(lambda: [cluster.api_url(name) for name in members()], seed, ca)
        self._cluster = cluster

    @asynccontextmanager
    async def running(self, token: str | None = None) -> AsyncIterator[None]:
        """The clients run during the block, which must leave the cluster without faults.

        The default token is the administrator's. Raises Violation, possibly in an exception group.
        """
        self.token = token or self._cluster.token or ""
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


class PatientTraffic(RealCluster):
    """Clients that need a response to every operation: see `tests/model/patient.py`."""

    def __init__(self, urls: Sequence[str], seed: int, *, other_writers: bool = False) -> None:
        super().__init__(lambda: urls, seed)
        self._other_writers = other_writers
        self._clients: list[PatientClient] = []
        self._start = 0

    def client(self, nodes: Sequence[str] = ()) -> PatientClient:
        name = f"c{len(self._clients)}"
        self._clients.append(PatientClient(self._workload, name, Random(f"{self._seed} {name}"), nodes))
        return self._clients[-1]

    async def begin(self) -> None:
        """Call this first. It writes because the model begins at revision 1, and the first release at 0."""
        call = await self.client().call(Put("began", ""))
        assert call.response is not None, f"the cluster does not respond: {call}"
        self._start = call.response.revision or 0
        self.history.calls.clear()

    @asynccontextmanager
    async def running(self, clients: Sequence[PatientClient]) -> AsyncIterator[None]:
        """The clients run the random workload during the block."""
        self.stopping = False
        async with asyncio.TaskGroup() as tasks:
            for client in clients:
                tasks.create_task(client.run())
            yield
            self.stopping = True

    @property
    def failed(self) -> list[Call]:
        return [call for call in self.history.calls if call.response is None]

    async def check(self, nodes: Sequence[str] = ()) -> None:
        """Reads the clients' keys at every node, and checks the whole history. Raises Violation."""
        reader = self.client()
        for node in nodes or self.endpoints:
            for prefix in ("k/", "n/", "bulk/"):
                await reader.call(Get(Range.prefix(prefix)), node=node)
        self.close()
        if self.failed:
            raise Violation("liveness", f"{len(self.failed)} operations got no response: {self.failed[0]}")
        derive_log(self.history, self._start, other_writers=self._other_writers)
        await asyncio.to_thread(check, self.history)

    def close(self) -> None:
        for client in self._clients:
            client.close()


class Recorder(Watcher):
    """Builds the log of changes from a watch on all keys. The checker verifies that log like any other."""

    async def begin(self) -> None:
        start = (await self.retry_until_response(Get(EVERYTHING))).revision or 1
        # Tokens, roles and quotas have taken the revisions so far.
        self.history.log += [Revision(number, {}, self.history.now()) for number in range(1, start + 1)]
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
