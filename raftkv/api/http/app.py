"""The HTTP server: builds the pipeline, and owns the listeners, the connections and what they share.

This is where the API is put together: the handlers of `api/rest/`, access control, and the pipeline
of `api/pipeline/`. No request passes through this module. Connections call the pipeline themselves, and see
the server only as a `connection.Server`. What is left here concerns all connections at once: the periodic
check of their timeouts, dropping them after the process was paused, and stopping.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
import time
from collections.abc import Callable, Collection, Coroutine, Mapping, MutableSet
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from raftkv.access.audit import Audit
from raftkv.access.certificates import Attestations
from raftkv.access.guard import Guard
from raftkv.access.hasher import Hasher
from raftkv.access.sign_ins import SignIns
from raftkv.api.http.connection import RETIRED, SERVING, STOP_ANNOUNCED, AnyConnection, Flusher
from raftkv.api.http.http1 import Http1Connection
from raftkv.api.http.http2 import Http2Connection
from raftkv.api.http.listeners import Listeners
from raftkv.api.http.response_heads import ResponseHeads
from raftkv.api.pipeline.accounting import ClientAccounting
from raftkv.api.pipeline.authentication import AccessControl
from raftkv.api.pipeline.availability import Availability
from raftkv.api.pipeline.pipeline import Pipeline
from raftkv.api.pipeline.router import OtherApi, Router
from raftkv.api.pipeline.scheduler import Scheduler
from raftkv.api.pipeline.telemetry.request_log import RequestLog
from raftkv.api.pipeline.telemetry.samples import access_samples, http_samples, samples, tls_samples
from raftkv.api.pipeline.telemetry.usage import usage_samples
from raftkv.api.rest.admin.node import NodeHandlers
from raftkv.api.rest.admin.snapshots import Operations
from raftkv.api.rest.keyspace.watch import WatchStream
from raftkv.api.rest.table import handlers
from raftkv.api.wire.headers import Routing
from raftkv.api.wire.http2.grpc_calls import Grpc
from raftkv.api.wire.origins import AllowedSites
from raftkv.api.wire.pause_detector import PAUSE_THRESHOLD_S, PauseDetector
from raftkv.api.wire.request_head import Heads
from raftkv.backup.tiered.status import values_samples
from raftkv.budget import Budget
from raftkv.config.limits import Limits
from raftkv.errors import NotReady
from raftkv.metrics import Metrics, Source
from raftkv.net.servers import explain_bind_errors
from raftkv.net.tls.credentials import Security
from raftkv.service import resources
from raftkv.service.kv_service import KVService
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.service.writes.dispatch import NODE_OWNER
from raftkv.system.build import VERSION
from raftkv.system.clock import deadline_in
from raftkv.system.futures import cancel_all

if TYPE_CHECKING:
    from raftkv.access.issuers import Issuers

log = logging.getLogger("raftkv.http")

OPS_CONNECTIONS_MAX = 16  # the connections reserved for probes and metrics, beyond --connections-max
TIMEOUT_CHECK_S = 1.0  # the interval between checks of all connections; 10,000 of them take 2 ms
SHED_CHECKS = 3  # A node sheds its clients after this many checks, which outlast an ordinary election.
# A client that is silent this long probably has no request in transit, since most round trips are shorter.
SILENCE_S = 0.1
DRAIN_POLL_S = 0.01  # the interval between checks for in-flight requests during shutdown
TOKEN_REFRESH_S = 1.0  # the timeout for asking the leader about a token that this node doesn't know


class ApiServer:
    """The listeners and their connections.

    Start the server with `open`. It stops in steps, so that clients can move to other nodes without an error:

        announce_stop   readiness checks fail, so load balancers stop sending clients
        see_off         the listeners close, and connected clients are asked to leave
        drain           new writes are rejected, and requests in flight complete
        close           whatever is left is cut off

    Each of the last three calls `retire`, so a caller in a hurry may skip the steps before it.
    """

    __slots__ = (  # Connections use several of these for each request.
        "__dict__",
        "_failed_checks",
        "_snapshot_operations",
        "_tasks",
        "_timeout_check",
        "access_control",
        "accounting",
        "availability",
        "bytes_received",
        "bytes_sent",
        "connections",
        "connections_accepted",
        "download_memory",
        "flusher",
        "grpc",
        "guard",
        "hasher",
        "heads",
        "last_client",
        "limits",
        "listeners",
        "memory",
        "metrics",
        "new_request_id",
        "ops_port",
        "ops_slots",
        "pauses",
        "phase",
        "pipeline",
        "planned",
        "port",
        "requests",
        "requests_in_flight",
        "response_heads",
        "security",
        "service",
        "slots",
        "transfer_memory",
        "watch_streams",
    )  # fmt: skip

    def __init__(
        self,
        service: KVService,
        *,
        limits: Limits,
        route: Routing = "forward",
        node_samples: Source = tuple,
        tasks_only: bool = False,
        security: Security | None = None,
        issuers: Issuers | None = None,
        attestations: Attestations | None = None,
        sign_ins: SignIns | None = None,
        requests: RequestLog | None = None,
        away_s: float = PAUSE_THRESHOLD_S,
        other: OtherApi | None = None,
        hosts: Collection[str] = (),
        origins: Collection[str] = (),
        audit: Audit | None = None,
        cluster_name: str | None = None,
        published_urls: Collection[tuple[str, str]] = (),
    ) -> None:
        """Builds the pipeline, but opens no socket.

        route              what a follower does with writes by default: forward, redirect or local
        node_samples       further metrics to export
        tasks_only         turns off the fast path of HTTP/1.1, which changes no response
        security           TLS and `--auth`
        issuers            verifies the identities of clients
        attestations       lets members vouch for a client's certificate when they relay a request
        sign_ins           issues and verifies the expiring tokens of users with a password
        requests           logs and traces requests that have ended
        away_s             a pause of the process that lasts this long drops all connections
        other              a second API on the same port, such as etcd's
        hosts, origins     this node's names, and the other sites whose pages may use it
        """
        self.service = service
        self.limits = limits
        self._published_urls = dict(published_urls)
        self.metrics = Metrics(derive=None if other is None else other.derive_metrics)
        self.security = replace(
            security or Security(), is_closed=lambda: service.machine.tokens.closes_cluster
        )
        self.requests = requests or RequestLog()
        self.port = 0  # `open` sets both ports to those that it has bound.
        self.ops_port: int | None = None  # It stays None without a listener for probes and metrics.
        self.listeners = Listeners(limits)
        self.phase = SERVING
        self.availability = Availability()
        service.consensus.on_applied(self._report_recovery)

        # State shared by all connections.
        self.connections: MutableSet[AnyConnection] = set()
        self.watch_streams: set[WatchStream] = set()
        self.accounting = ClientAccounting(limits, resources.memory_limit())  # tracks each client's resources
        self.slots = self.accounting.slots  # the budget for connections, streams and watches
        self.ops_slots = Budget(OPS_CONNECTIONS_MAX)
        self.memory = self.accounting.memory  # the budget for incomplete requests and unread responses
        # Large values may use half of `memory`. Downloads get only a part of that half, so that stalled ones
        # leave space for uploads.
        self.transfer_memory = Budget(limits.buffered_body_bytes_max // 2)
        self.download_memory = Budget(self.transfer_memory.capacity * 3 // 4)
        self.pauses = PauseDetector(away_s, self._on_pause_ended)
        self.response_heads = ResponseHeads(service)
        self.connections_accepted = 0
        self.new_request_id = _request_ids()
        self.flusher = Flusher()
        self._tasks: set[asyncio.Task[None]] = set()  # those from `_spawn` that still run
        self._timeout_check: asyncio.TimerHandle | None = None  # the next `check_timeouts`, once it is open
        self._failed_checks = 0  # the consecutive checks at which the node could not serve

        # Connections update these directly, since a method would cost each request a call.
        self.requests_in_flight = self.bytes_received = self.bytes_sent = 0
        # The sender of the latest fast-path request. `Scheduler` throttles expensive requests only while
        # other clients are active.
        self.last_client: str | None = None

        self.hasher = Hasher()
        auth = self.security.auth
        sites = AllowedSites(hosts, origins, any_host=auth == "tokens" or self.security.api is not None)
        self.guard = Guard(
            lambda: service.machine.tokens,
            self.hasher,
            partial(_refresh_tokens, service),
            issuers=issuers,
            attestations=attestations,
            sign_ins=sign_ins,
        )
        self.access_control = AccessControl(self.guard, service, sites, audit, attestations, auth=auth)
        self.heads = Heads(limits, sites)
        self._snapshot_operations = Operations()
        self.pipeline = self._make_pipeline(route, other, cluster_name)
        self.planned = {} if tasks_only else self.pipeline.router.planned()  # the endpoints of the fast path
        self.grpc = Grpc() if other is None else other.grpc(self)

        _register_metrics(self, node_samples)

    def _make_pipeline(self, route: Routing, other: OtherApi | None, cluster_name: str | None) -> Pipeline:
        node_handlers = NodeHandlers(self.metrics, self.security, cluster_name)
        scheduler = Scheduler(
            self.has_several_callers,
            self._take_last_client,
            clock=time.monotonic,
            soon=lambda callback: asyncio.get_running_loop().call_soon(callback),
            later=lambda seconds, callback: asyncio.get_running_loop().call_later(seconds, callback),
        )
        native_handlers = handlers(node_handlers, self._snapshot_operations, self)
        return Pipeline(
            self.service,
            self.access_control,
            Router(native_handlers, other, self.limits, self.metrics, routing=route),
            limits=self.limits,
            accounting=self.accounting,
            scheduler=scheduler,
            requests=self.requests,
            spawn=self._spawn,
            published_urls=self._published_urls,
        )

    @property
    def connections_open(self) -> int:
        return self.slots.taken + self.ops_slots.taken

    @property
    def forwarded(self) -> Mapping[str, int]:
        """The number of attempts to relay a whole request to a leader, by method. Writes that are forwarded
        as operations don't count."""
        return self.pipeline.relay.leader.sent

    async def open(
        self,
        host: str,
        port: int,
        *,
        extra: Collection[tuple[str, int]] = (),
        ops: tuple[str, int] | None = None,
    ) -> None:
        """Starts listening, also at the `extra` addresses, with TLS if the API has credentials. `ops` opens a
        plaintext listener for probes and metrics. Raises ConfigError if an address can't be bound."""
        with explain_bind_errors("--api", host, port):
            self.port = await self.listeners.listen(host, port, self.connect, self.security.api)
        for address in extra:
            with explain_bind_errors("--extra-api", *address):
                await self.listeners.listen(*address, self.connect, self.security.api)
        if ops is not None:
            with explain_bind_errors("--ops-listen", *ops):
                self.ops_port = await self.listeners.listen(*ops, partial(self.connect, ops=True), None)
        self.service.consensus.on_tunnel(self.connect)  # Members relay requests through the peer port.
        self.check_timeouts()

    def connect(self, *, ops: bool = False) -> asyncio.Protocol:
        """Returns the protocol for a newly accepted connection. It has the methods of `asyncio.Protocol`
        without being one, because a compiled class can't extend an interpreted one."""
        self.connections_accepted += 1
        return cast(asyncio.Protocol, Http1Connection(self, ops=ops))

    def speak_http2(self, *, ops: bool) -> asyncio.Protocol:
        """Returns the protocol for a connection that has switched to HTTP/2."""
        return cast(asyncio.Protocol, Http2Connection(self, ops=ops))

    def announce_stop(self) -> None:
        """Reports that the node is not ready, and ends each HTTP/1.1 connection with its next response.

        Streams, waiting requests and HTTP/2 connections stay open. Until a load balancer has noticed the
        failing readiness check, it would only send their clients back here, and gRPC fails a call that is
        turned away twice."""
        self.service.retiring = True
        self.phase = max(self.phase, STOP_ANNOUNCED)

    def retire(self) -> None:
        """Like `announce_stop`, but sends all clients to other nodes. The node still serves their
        requests."""
        self.announce_stop()
        self.service.retire()
        self.phase = RETIRED
        self.availability.enter("stopping")

    async def see_off(self, timeout_s: float) -> None:
        """Stops listening, and serves the open connections until their clients have left or are silent.

        Closing a connection would fail a request that is already on its way, so clients are told first."""
        self.listeners.close()
        self.retire()
        deadline = time.monotonic() + timeout_s
        received: int | None = None  # `bytes_received` before the last wait
        while self._count_clients() and time.monotonic() < deadline:
            is_silent = received == self.bytes_received
            if is_silent and not self._has_work():
                return
            received = self.bytes_received
            await _until_zero(self._count_clients, SILENCE_S)
            for connection in list(self.connections):
                connection.leave()

    def _count_clients(self) -> int:
        return len(self.connections) + len(self.watch_streams)

    def _has_work(self) -> bool:
        service = self.service
        in_flight = (self.requests_in_flight, service.writes.in_flight, service.reads.in_flight)
        return any(in_flight) or service.watches.count > 0

    async def drain(self, timeout_s: float = 5.0) -> None:
        """Rejects new writes, and waits for in-flight requests to complete."""
        self.retire()
        self.service.drain()
        await _until_zero(lambda: self.requests_in_flight, timeout_s)

    async def close(self, timeout_s: float = 1.0) -> None:
        """Closes the listeners, then the connections: idle ones immediately, others after at most
        `timeout_s`. Watches end as soon as their clients have caught up."""
        self._stop_listening()
        await _until_zero(self._close_idle_connections, timeout_s)
        self.fail_writes()
        self.abort()
        await cancel_all(self._tasks)
        await self.access_control.close()
        self.hasher.close()
        await self._snapshot_operations.close()

    def fail_writes(self) -> None:
        """See `AnyConnection.fail_writes`."""
        for connection in list(self.connections):
            connection.fail_writes()

    def abort(self) -> None:
        """Closes the listeners and drops every connection immediately. `close` must still be called."""
        self._stop_listening()
        for connection in list(self.connections):
            connection.abort()
        for watch in list(self.watch_streams):
            watch.abort()

    def _close_idle_connections(self) -> int:
        """Returns how many connections and watches are left."""
        for connection in list(self.connections):
            connection.close_if_idle()
        return self._count_clients()

    def _stop_listening(self) -> None:
        self.retire()
        if self._timeout_check is not None:
            self._timeout_check.cancel()
        self.listeners.close()
        self.service.consensus.on_tunnel(lambda: None)  # No protocol means that a tunnel is rejected.

    def has_several_callers(self) -> bool:
        """Whether several clients are connected, in which case expensive requests get only half of the time.
        With authentication, a new connection counts only once it has presented a token. Otherwise a single
        client that reconnects for each request would look like two."""
        return self.slots.is_shared if self.access_control.guard is None else self.slots.is_surely_shared

    def _take_last_client(self) -> str | None:
        """Returns who has sent the last fast-path request, or None if there was none since the last call."""
        client_id, self.last_client = self.last_client, None
        return client_id

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs `work` in a task. It is cancelled if it still runs when the server closes."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._forget_task)
        return task

    def _forget_task(self, task: asyncio.Task[None]) -> None:
        """Forgets a finished task, and drops the traceback of a cancelled one. Through an `asyncio.timeout`
        or a task group, the traceback's frames refer back to the task and its error. That cycle would keep
        the request and its connection in memory."""
        self._tasks.discard(task)
        if task.cancelled():
            try:
                task.result()
            except asyncio.CancelledError as error:
                error.__traceback__ = None

    def check_timeouts(self) -> None:
        """Enforces timeouts on every connection, and repeats once a second until the server closes."""
        if self._timeout_check is not None:
            self._timeout_check.cancel()
        now = time.monotonic()
        # The detector treats a long gap between two calls as a pause, so call it even when idle.
        self.pauses.period()
        self._timeout_check = asyncio.get_running_loop().call_later(TIMEOUT_CHECK_S, self.check_timeouts)
        for connection in list(self.connections):
            connection.check_timeouts(now)
        self._shed_stranded_clients()
        self._update_availability()

    def _update_availability(self) -> None:
        """Requests wait for an election, so it is no outage. If it were reported as one, all nodes would do
        so together, and clients would fail calls that could have succeeded."""
        if not self._failed_checks:
            self.availability.enter("serving")
        elif self._failed_checks >= SHED_CHECKS and not self.service.consensus.leadership_moves:
            self.availability.enter("cut_off")

    def _report_recovery(self) -> None:
        """A new leader's first entry ends an outage. If that waited for the next check, clients would avoid a
        node that is already ready."""
        if self.availability.state == "cut_off" and self.service.consensus.can_serve:
            self.availability.enter("serving")

    def _shed_stranded_clients(self) -> None:
        """Asks clients to reconnect while this node can't serve them, for example during a partition.

        A load balancer that has noticed only redirects new connections. The request is repeated periodically
        rather than in every response, or an outage of the whole cluster would cost a TLS handshake
        for each request."""
        self._failed_checks = 0 if self.service.consensus.can_serve else self._failed_checks + 1
        if self._failed_checks >= SHED_CHECKS:
            for connection in list(self.connections):
                if self._failed_checks % SHED_CHECKS == 0:
                    connection.leave()
                elif isinstance(connection, Http1Connection):
                    # A client that the balancer sent back is asked sooner, unless its stale reads succeed.
                    connection.leaves_after_error = True

    def _on_pause_ended(self, away_s: float) -> None:
        """Drops all requests and connections after this process was paused for `away_s` seconds."""
        log.warning("was_away seconds=%.1f connections=%d", away_s, self.connections_open)
        self.fail_writes()
        for task in self._tasks:
            task.cancel()
        for connection in list(self.connections):
            connection.drop()


def _register_metrics(server: ApiServer, node_samples: Source) -> None:
    metrics, service, audit = server.metrics, server.service, server.access_control.audit
    metrics.source(node_samples)
    metrics.source(lambda: samples(service, VERSION, server.security, audit))
    metrics.source(lambda: values_samples(service.machine, service.resolver.cache))
    metrics.source(lambda: http_samples(server))
    metrics.source(server.pipeline.causes.samples)
    metrics.source(lambda: usage_samples(service.machine, server.accounting, server.pipeline.scheduler))
    metrics.source(lambda: tls_samples(server.security))
    metrics.source(lambda: access_samples(audit, service.machine.tokens.count))


def _request_ids() -> Callable[[], str]:
    """Returns a source of ids, which consist of a random prefix and a counter. Every request needs one, so
    the source is made of built-ins that run in C."""
    template = f"{secrets.token_hex(6)}-%x"
    return map(template.__mod__, itertools.count(1)).__next__


async def _refresh_tokens(service: KVService) -> None:
    """Waits until this node has the newest tokens."""
    await service.read_barrier(LINEARIZABLE, deadline=deadline_in(TOKEN_REFRESH_S), owner=NODE_OWNER)
    if service.lacks_token:  # a new cluster creates its first token just after the first election
        raise NotReady("the cluster has no token yet; its leader creates one from --bootstrap-token-file")


async def _until_zero(remaining: Callable[[], int], timeout_s: float) -> None:
    """Waits until `remaining` returns 0, or the time is up."""
    deadline = time.monotonic() + timeout_s
    while remaining() and time.monotonic() < deadline:  # noqa: ASYNC110  # An event would tax every request.
        await asyncio.sleep(DRAIN_POLL_S)
