"""The HTTP server of a worker: the node's own, with two differences.

- A small request for one key or a small transaction is decoded and authorized here. The node gets only its
  command or key.
- With any other request, the client's connection is lent to the node until the response is sent. HTTP/2
  connections are lent permanently.

What this worker can't decide alone is also left to the node: tokens that it doesn't know, callers with a rate
limit, and every access denial, which the node audits.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any, cast

from raftkv.access.audit import Audit
from raftkv.access.guard import Unverified
from raftkv.api.pipeline import Pipeline
from raftkv.api.request import Lookup, Plan, Request, Write
from raftkv.api.telemetry.samples import http_samples, tls_samples
from raftkv.errors import RaftkvError, Unauthenticated
from raftkv.http.app import ApiServer
from raftkv.http.connection import address_of, certificate_of
from raftkv.http.http1_connection import Connection
from raftkv.http.http1_socket import JOINED_BYTES_MAX
from raftkv.http.http1_states import LENT, READY, WAITING
from raftkv.kv.record import Record
from raftkv.metrics import Sample
from raftkv.net.tls.port import secured
from raftkv.raft.protocol import WITH_HISTORY
from raftkv.rest.watch import WatchStream
from raftkv.wire.request_head import Head
from raftkv.workers.frames import Client, Counted, Denied, Failure, Known, LookUpToken, Watch
from raftkv.workers.lending import NodeStreams, connected
from raftkv.workers.links import counted
from raftkv.workers.node import Node, NodeService
from raftkv.workers.watches import recheck_token

log = logging.getLogger("raftkv.http")

TOKEN_LOOKUPS_MAX = 1024  # tokens that the node was asked about


class WorkerPipeline(Pipeline):
    """Starts the requests that can be decoded and authorized without the node's data. The node executes their
    commands and looks up their keys. For any other request, the connection is lent to the node."""

    server: WorkerServer

    def _guard_forwarded_writes(self) -> None:
        """Followers forward to the node, not to its workers."""

    def _recognize(self, request: Request) -> None:
        try:
            super()._recognize(request)
        except (Unverified, Unauthenticated):  # only the node knows the identity providers
            self.server.look_up_token(request)
            raise

    def _can_start(self, request: Request, plan: Plan) -> bool:
        """Only the node counts requests against a rate limit, records denials, and knows why there is no
        leader. It also has the leases and ranges that commands above the first level depend on."""
        if request.caller.bucket is not None:
            return False
        if type(plan) is Write:
            if plan.command.level >= WITH_HISTORY or self.service.leadership.leader is None:
                return False
            request.permit(plan.command)
        if self.admission.guard is not None:
            self._authorize(request)
        return super()._can_start(request, plan)

    def _read_barrier(self, request: Request, plan: Lookup) -> None:
        self._fetch(request, any_size=request.connection.is_next(request))

    def _fetch(self, request: Request, *, any_size: bool) -> None:
        plan, caller = cast(Lookup, request.plan), request.caller.id or request.connection.who
        done = partial(self._fetched, request)
        self.server.node.read(
            plan.key,
            plan.freshness,
            done,
            timeout_s=request.timeout_s,
            caller=caller,
            any_size=any_size,
            needs_value=plan.needs_value,
        )

    def _fetched(self, request: Request, record: Record | RaftkvError | None) -> None:
        node = self.server.node
        if isinstance(record, RaftkvError):
            self.fail(request, record)
        elif record != b"" and request.connection.is_next(request):
            self._found(request, record)
        elif request.connection.is_next(request):
            self._fetch(request, any_size=True)
        else:
            request.deferred = partial(self._use_or_fetch, record, node.machine.revision, node.left_ms)

    def _use_or_fetch(
        self, record: Record | None, revision: int, left_ms: int | None, request: Request
    ) -> None:
        """Fetches again if the record was too large to buffer here, or if the revision has changed."""
        node = self.server.node
        if record != b"" and revision == node.machine.revision:
            node.left_ms = left_ms
            self._found(request, record)
        else:
            self._fetch(request, any_size=True)


class WorkerConnection(Connection):
    __slots__ = ()

    def _start_task(self, line: re.Match[bytes], head: Head, data: bytes, at: int, body_at: int) -> int:
        if self.pending:
            self._enter(WAITING)
            return 0
        self._lend(data[at:])
        return len(data) - at

    def _speak_http2(self, data: bytes) -> None:
        if self._slot is None:  # HTTP/2 was negotiated in the TLS handshake
            self.who = address_of(self._transport)
            self.certificate = certificate_of(self._transport)
            self._slot = self.server.slots.take(self.who, self)
            if self._slot is None:
                self.abort()
                return
        self._lend(data)

    def eof_received(self) -> bool:
        """An incomplete request is lent to the node, so the node handles its EOF too."""
        return super().eof_received() or (self.state is LENT and not secured(self._transport))

    # --- lent to the node --------------------------------------------------------------------------

    def _lend(self, data: bytes) -> None:
        """Lends the connection to the node, with the data already received."""
        self._enter(LENT)
        certificate = self.certificate
        client = Client(
            tuple(self._transport.get_extra_info("peername")[:2]),
            monotonic(),
            None if certificate is None else certificate.names,
            0.0 if certificate is None else certificate.expires_s,
        )
        if not self._lend_now(client, data):
            self._transport.pause_reading()
            self._pipeline.spawn(self._lend_later(client, data))

    def _lend_now(self, client: Client, data: bytes) -> bool:
        streams = cast(WorkerServer, self.server).streams
        if streams.idle:
            self._transport.resume_reading()  # it may have waited for earlier responses
        return streams.lend(self, self._transport, client, data, ended=self._client_ended)

    async def _lend_later(self, client: Client, data: bytes) -> None:
        streams = cast(WorkerServer, self.server).streams
        try:
            await streams.open()
            while self.state is LENT and not self._lend_now(client, data):
                await streams.open()
        except OSError:  # the node is gone, and this process is about to exit
            self.abort()

    def received(self, size: int) -> bool:
        self.server.bytes_received += size
        self.server.pauses.period()
        return self.state is LENT

    def returned(self, sent: int) -> None:
        self._transport.set_protocol(self)
        self._enter(READY)
        self._active_at = monotonic()
        if sent >= JOINED_BYTES_MAX:
            self._note_long_response(sent)

    def ended(self) -> None:
        self._transport.set_protocol(self)
        self._close()

    def hold(self, watch: Watch, *, paused: bool) -> None:
        self._transport.set_protocol(self)
        if self.gone:
            return
        server = cast(WorkerServer, self.server)
        check = recheck_token(server.admission, watch)
        follower = WatchStream(server, watch.ranges, watch.form, watch.position, check, watch.who)
        self._leave_to(follower)
        if paused:
            follower.pause_writing()

    @property
    def is_idle(self) -> bool:
        return self.state is not LENT and super().is_idle

    def close_if_idle(self) -> None:
        """The node closes lent connections."""
        if self.state is not LENT:
            super().close_if_idle()

    def check_timeouts(self, now: float) -> None:
        """The node enforces the timeouts of lent connections."""
        if self.state is not LENT:
            super().check_timeouts(now)


class ForwardedAudit(Audit):
    """Reports denied requests to the node."""

    def __init__(self, node: Node) -> None:
        super().__init__()
        self._node = node

    def denied(self, who: str, what: str, error: RaftkvError, request_id: str | None) -> None:
        self._node.send(Denied(who, what, Failure.of(error), request_id))


class WorkerServer(ApiServer):
    """Created by `start_worker`. `node` is the link, and `streams` carries lent connections."""

    pipeline_class = WorkerPipeline

    def __init__(self, node: Node, name: str, streams: NodeStreams, **options: Any) -> None:
        """`name` is the node's name. `options` are passed to `ApiServer`."""
        self.node = node
        self.streams = streams
        self._looked_up: set[str] = set()
        self._looked_up_with = 0  # the number of the `Tokens` that `_looked_up` applies to
        service = NodeService(node, name)
        super().__init__(service, audit=ForwardedAudit(node), **options)
        cast(WorkerPipeline, self.pipeline).server = self
        self._watches = service.held
        node.on_known = self._on_token_known
        node.on_count = self._count
        node.on_retire = self.retire
        node.on_close = lambda: self.start_closing()
        self.closed = asyncio.Event()

    def connect(self, *, ops: bool = False) -> Connection:
        self.connections_accepted += 1
        return WorkerConnection(self, ops=ops)

    def start_closing(self) -> None:
        self._closing = asyncio.get_running_loop().create_task(self._close_all())

    async def _close_all(self) -> None:
        await self.close()
        self.streams.close()
        self.node.close()
        self.closed.set()

    # --- authentication ----------------------------------------------------------------------------

    def look_up_token(self, request: Request) -> None:
        """Asks the node who owns this token, so that later requests with it can be served here."""
        authorization = self.admission.credentials(request.head, request.connection.certificate)
        if self._looked_up_with != self.node.tokens or len(self._looked_up) >= TOKEN_LOOKUPS_MAX:
            self._looked_up_with = self.node.tokens
            self._looked_up.clear()
        if authorization is None or authorization in self._looked_up:
            return
        self._looked_up.add(authorization)
        self.node.send(LookUpToken(authorization, request.connection.who))

    def _on_token_known(self, known: Known) -> None:
        guard = self.admission.guard
        if guard is not None:
            guard.trust(
                known.authorization, known.caller, math.inf if known.expires_s is None else known.expires_s
            )
        self._looked_up.discard(known.authorization)

    # --- metrics -----------------------------------------------------------------------------------

    def _count(self, number: int) -> Counted:
        """Reports what this process has served itself. The node counts lent requests and connections."""
        lent = sum(getattr(entry, "state", None) is LENT for entry in self.connections)
        samples = [
            replace(entry, value=entry.value - lent) if entry.name == "http_connections" else entry
            for entry in http_samples(self)
        ]
        # The node already counts each pending `PollWatches` request as a watch.
        held = self._watches.count - len(self._watches.pending)
        samples.append(Sample("watches", "Watches on this node.", held, {}))
        samples += [entry for entry in tls_samples(self.security) if entry.name == "tls_handshakes_refused"]
        help = "CPU time of the worker processes."
        samples.append(Sample("workers_cpu_seconds", help, time.process_time(), {}, counter=True))
        return counted(number, self.metrics.requests, samples, self.pipeline.causes)


async def start_worker(
    address: bytes,
    sockets: Sequence[socket.socket],
    *,
    name: str,
    on_lost: Callable[[WorkerServer], None],
    **options: Any,
) -> WorkerServer:
    """Connects to the node and starts accepting clients. `name` is the node's name, and `options` are passed
    to `ApiServer`. `on_lost` is called if the node goes away, which leaves the outcome of pending requests
    unknown.

    Raises OSError if the node is already gone.
    """
    streams = NodeStreams(address)
    node = Node(lambda: server.pauses.period(), lambda: server.last_client or "")
    server = WorkerServer(node, name, streams, **options)
    node.on_lost = lambda: on_lost(server)
    await connected(address, lambda: node)
    await node.ready.wait()
    for listener in sockets:
        await server.listeners.listen_on(listener, server.connect, server.security.api)
    server.check_timeouts()
    return server
