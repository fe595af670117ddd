"""The HTTP server: its listeners, and a request's way from its connection to a handler.

    Connection   reads the request. It answers a plain one for one key at once (`rest/keys.py`)
    answer       route, caller, query, permission  ->  handler  ->  Answer or Streamed
                 any RaftkvError  ->  a problem (`wire/problems.py`)
                 NotLeader  ->  forwarded, or 307, or 503, as Raftkv-Route says

There is no middleware and no second router. One place adds the common headers, and one place turns errors
into answers.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import resource
import secrets
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from email.utils import formatdate
from functools import partial
from typing import Any

from raftkv.access.audit import Audit
from raftkv.access.certificates import Notes
from raftkv.access.guard import Guard, Hasher, Verifier
from raftkv.api.admission import Admission
from raftkv.api.forwarding.forwarder import Forwarder
from raftkv.api.request import Call, Endpoint, Handler, OtherApi, Streamed, not_implemented
from raftkv.api.routes import BY_TEMPLATE, CONDITION_HEADERS, KEY_TEMPLATE, METHODS, ROUTES, Route, match
from raftkv.api.scheduler import Turns
from raftkv.api.telemetry.causes import Causes
from raftkv.api.telemetry.request_log import RequestLog
from raftkv.api.telemetry.samples import access_samples, http_samples, tls_samples
from raftkv.api.telemetry.trace import trace_context
from raftkv.budget import Budget
from raftkv.config.limits import Limits
from raftkv.errors import (
    BadRequest,
    ConfigError,
    Draining,
    InternalError,
    InternalErrorOnWrite,
    NotLeader,
    RaftkvError,
)
from raftkv.http.http1_connection import AnyConnection, Connection
from raftkv.http.http2_connection import Http2Connection
from raftkv.metrics import Metrics
from raftkv.net.addresses import both_families
from raftkv.net.tls.credentials import Credentials, Security
from raftkv.net.tls.port import SecurePort, listening_socket
from raftkv.rest import (
    batch,
    console,
    history,
    keys,
    leases,
    members,
    node,
    ranges,
    roles,
    tokens,
    transactions,
)
from raftkv.rest.watch import Followers, Watching
from raftkv.service.kv_service import KVService
from raftkv.service.reads import LINEARIZABLE
from raftkv.wire.http2.streams import Grpc
from raftkv.wire.origins import PREFLIGHT, Sites
from raftkv.wire.parsing import parse_query, query_names, route_of, split_target, timeout_of
from raftkv.wire.pause_detector import AWAY_S, Presence
from raftkv.wire.problems import PROBLEM, problem, problem_headers
from raftkv.wire.request_head import Heads
from raftkv.wire.responses import JSON, Answer, encode_json

log = logging.getLogger("raftkv.http")

BACKLOG = 4096  # connections that the kernel holds while the loop is busy; it cuts this to somaxconn
FILES_RESERVED = 320  # for the journal, snapshots, peers, connections to a leader, and the two below
OPS_CONNECTIONS_MAX = 16  # for probes and metrics, beyond --connections-max
TLS_CONNECTIONS_SPARE = 64  # beyond --connections-max, so that a new one can make an idle one give way
OPEN_FILES_MAX = 1 << 20  # where there is no hard limit
# How much of an answer the kernel takes before it can send it. Otherwise that is megabytes, also for a client
# that never reads: they cost a copy, and no budget counts them.
UNSENT_BYTES_MAX = 256 << 10
LOOK_S = 1.0  # between checks of all connections; 10,000 of them take 2 ms
IDLE_LOOK_S = 0.01  # between checks whether all requests are answered, when the server closes
TOKEN_REFRESH_S = 1.0  # to ask the leader about a token that this node doesn't know
UNMATCHED = "unmatched"  # the route in the metrics for requests that match none


class ApiServer:
    """Listeners and their connections. `route`: what a follower does with writes by default.

    Call `open`. Stop it with `drain`, then `close`.
    """

    key_call: type[keys.KeyCall] = keys.KeyCall  # a plain request for one key

    def __init__(
        self,
        service: KVService,
        *,
        limits: Limits,
        route: str = "forward",
        metrics: Metrics | None = None,
        tasks_only: bool = False,
        security: Security | None = None,
        issuers: Verifier | None = None,
        notes: Notes | None = None,
        requests: RequestLog | None = None,
        away_s: float = AWAY_S,
        other: OtherApi | None = None,
        hosts: Collection[str] = (),
        origins: Collection[str] = (),
        audit: Audit | None = None,
    ) -> None:
        """`tasks_only`: every request runs in a task, even for a single key; slower, with the same answers.
        `security`: what is turned on. Its API credentials also serve calls to other nodes. `issuers`: who
        vouches for clients. `notes`: those of members about certificates. `away_s`: see `pause_detector.py`.
        `hosts`: names by which clients call this node. `origins`: other sites whose pages may use it."""
        self.service = service
        self.hasher = Hasher()
        self.limits = limits
        self.metrics = metrics or Metrics()
        self.route = route
        self.port = 0
        self.ops_port: int | None = None
        self.connections: set[AnyConnection] = set()
        self.followers = Followers()
        self.places = Budget(limits.connections_max)
        self.ops_places = Budget(OPS_CONNECTIONS_MAX)
        self.memory = Budget(limits.buffered_body_bytes_max)
        self.turns = Turns(
            lambda: self.places.is_shared,
            self._last_asked,
            clock=time.monotonic,
            soon=lambda callback: asyncio.get_running_loop().call_soon(callback),
            later=lambda seconds, callback: asyncio.get_running_loop().call_later(seconds, callback),
        )
        self.asked: str | None = None  # the last caller of a plain request, until the turns have seen it
        self.connections_accepted = 0
        self.bytes_received = 0
        self.bytes_sent = 0
        self.requests = requests or RequestLog()
        self.closing = False
        self.requests_in_flight = 0
        self.presence = Presence(away_s, self._returned)
        self.queries = keys.Queries(limits)
        self._last_at_once = 0  # the connection of the last answer that waited for nothing
        self._flushes: dict[AnyConnection, None] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._look_handle: asyncio.TimerHandle | None = None
        self.security = security or Security()
        self.guarded = self.security.auth == "tokens"
        sites = Sites(hosts, origins, any_host=self.guarded or self.security.api is not None)
        guard = self._guard(issuers, notes) if self.guarded else None
        self.admission = Admission(guard, sites, audit, notes)
        self.heads = Heads(limits, sites)
        self.forwarder = Forwarder(service, limits, self.start, self.security.api)
        self._operations = node.Operations()
        self.workers: Callable[[], int] = lambda: 0  # other processes that serve this node's clients now
        self.in_flight_elsewhere: Callable[[], Awaitable[int]] = _none  # requests that those have
        own = node.NodeHandlers(
            service,
            self.metrics,
            self._operations,
            self.security,
            self.admission.audit,
            lambda: self.workers(),
        )
        self._handlers = self._bind(own)
        self._others: dict[bytes, Route] = {}
        self._told = None if other is None else other.told
        for also, handler in () if other is None else other.handlers:
            self._others[also.template.encode()] = also
            self._handlers[also.name] = handler
        self._endpoints: dict[tuple[str, str, str], Endpoint] = {}
        self.key_endpoints = {} if tasks_only else self._endpoints_of_one_key()
        self.causes = Causes()
        self.metrics.source(lambda: http_samples(self))
        self.metrics.source(self.causes.samples)
        self.metrics.source(lambda: tls_samples(self.security))
        self.metrics.source(lambda: access_samples(self.admission.audit, service.machine.tokens.count))
        self._listeners: list[asyncio.Server | SecurePort] = []
        # A prefix of this process and a number. Made in C, since each request needs one.
        self.new_request_id: Callable[[], str] = map(
            f"{secrets.token_hex(6)}-%x".__mod__, itertools.count(1)
        ).__next__
        self._told_revision = -1  # the revision in `_common_text`
        self._told_leadership: object = None
        self._told_until = 0.0  # when `_date` is out of date
        self._date = ""
        self._common_text = ""
        self.grpc = Grpc() if other is None else other.grpc(self)

    def _bind(self, own: node.NodeHandlers) -> dict[str, Handler]:
        """The handler of each route, by its name."""
        found: dict[str, Handler] = {
            "get_key": keys.get_key,
            "put_key": keys.write_key,
            "delete_key": keys.write_key,
            "change_key": keys.write_key,
            "list_keys": ranges.list_keys,
            "delete_prefix": ranges.delete_prefix,
            "transact": transactions.transact,
            "export": ranges.export,
            "grant_lease": leases.grant_lease,
            "list_leases": leases.list_leases,
            "get_lease": leases.get_lease,
            "end_lease": leases.end_lease,
            "keep_lease": leases.keep_lease,
            "take_lock": leases.take_lock,
            "get_lock": leases.get_lock,
            "release_lock": leases.release_lock,
            "campaign": leases.take_lock,
            "get_election": leases.get_lock,
            "resign": leases.release_lock,
            "watch": Watching(self).watch,
            "get_history": history.get_history,
            "compact_history": history.compact_history,
            "batch": batch.batch,
            "status": own.status,
            "limits": node.limits,
            "cluster": node.cluster,
            "add_member": members.add_member,
            "remove_member": members.remove_member,
            "promote_member": members.promote_member,
            "transfer_leadership": members.transfer_leadership,
            "list_tokens": tokens.list_tokens,
            "get_own_token": tokens.get_own_token,
            "create_token": tokens.Creator(self.hasher).create_token,
            "revoke_token": tokens.revoke_token,
            "list_roles": roles.list_roles,
            "set_role": roles.set_role,
            "delete_role": roles.delete_role,
            "livez": node.livez,
            "readyz": node.readyz,
            "startupz": node.startupz,
            "list_snapshots": own.list_snapshots,
            "create_snapshot": own.create_snapshot,
            "get_snapshot": own.get_snapshot,
            "get_snapshot_manifest": own.get_snapshot_manifest,
            "get_snapshot_chunk": own.get_snapshot_chunk,
            "delete_snapshot": own.delete_snapshot,
            "verify_snapshot": own.verify_snapshot,
            "get_operation": own.get_operation,
            "metrics": own.metrics,
            "openapi": own.openapi,
            "docs": own.docs,
            "console": console.console,
            "console_file": console.console_file,
        }
        return {route.name: found.get(route.name, not_implemented) for route in ROUTES}

    def _endpoints_of_one_key(self) -> dict[bytes, Endpoint]:
        """The endpoints whose plain requests need no task, by method."""
        routes = BY_TEMPLATE[KEY_TEMPLATE]
        return {
            b"GET": self._endpoint(routes["GET"], "GET", self.key_call.read),
            b"HEAD": self._endpoint(routes["GET"], "HEAD", self.key_call.read),
            b"PUT": self._endpoint(routes["PUT"], "PUT", self.key_call.write),
            b"DELETE": self._endpoint(routes["DELETE"], "DELETE", self.key_call.write),
        }

    def _endpoint(
        self, route: Route, method: str, begin: Callable[[keys.KeyCall], bool] | None = None
    ) -> Endpoint:
        name = route.template, route.name, method
        found = self._endpoints.get(name)
        if found is None:
            times = self.metrics.times(route.template, method)
            found = self._endpoints[name] = Endpoint(
                method,
                route.template,
                route.effect,
                times,
                writes=route.effect == "write",
                asks_store=route.effect != "node",
                route=route,
                handler=self._handlers[route.name],
                begin=begin,
                told=self._told if route.template.encode() in self._others else None,
            )
        return found

    def endpoint_of(self, path: str) -> Endpoint:
        """Of a method of another API."""
        return self._endpoint(self._others[path.encode()], "POST")

    def unmatched(self, method: bytes) -> Endpoint:
        """The endpoint of a request whose route is not known yet, or that matches none."""
        name = method.decode() if method.decode() in METHODS else "other"
        found = self._endpoints.get((UNMATCHED, "", name))
        if found is None:
            times = self.metrics.times(UNMATCHED, name)
            found = self._endpoints[UNMATCHED, "", name] = Endpoint(name, UNMATCHED, "write", times)
        return found

    @property
    def connections_open(self) -> int:
        return self.places.taken + self.ops_places.taken

    @property
    def forwarded(self) -> Mapping[str, int]:
        """Requests that were sent on to a leader, by method."""
        return self.forwarder.sent

    # --- life --------------------------------------------------------------------------------------

    async def open(
        self,
        host: str,
        port: int,
        *,
        ops: tuple[str, int] | None = None,
        listen: Callable[[ApiServer, str, int], Awaitable[int]] | None = None,
    ) -> None:
        """Listens at once, with TLS if there are credentials for the API. `ops` opens one more plain listener
        for the probes and the metrics. `listen`: has others listen for clients, and returns the port.

        Raises ConfigError if an address can't be listened on.
        """
        with _address_named("--api", host, port):
            if listen is None:
                self.port = await self.listen(host, port, credentials=self.security.api)
            else:
                self.port = await listen(self, host, port)
        if ops is not None:
            with _address_named("--ops-listen", *ops):
                self.ops_port = await self.listen(*ops, ops=True)

    async def listen(
        self, host: str, port: int, *, ops: bool = False, credentials: Credentials | None = None
    ) -> int:
        """Opens a listener, with TLS if there are credentials, and returns its port; `port` 0 takes any that
        is free. `ops`: for probes and metrics only."""
        if credentials is not None:
            return await self.listen_on(listening_socket(host, port, BACKLOG), credentials)
        server = await asyncio.get_running_loop().create_server(
            partial(self.connect, ops=ops), both_families(host), port, backlog=BACKLOG, reuse_address=True
        )
        for each in server.sockets:
            limit_unsent(each)
        self.opened(server)
        return int(server.sockets[0].getsockname()[1])

    async def listen_on(self, listening: socket.socket, credentials: Credentials | None) -> int:
        """As `listen`, on a socket that listens already."""
        limit_unsent(listening)
        port = int(listening.getsockname()[1])
        if credentials is None:
            loop = asyncio.get_running_loop()
            self.opened(await loop.create_server(self.connect, sock=listening, backlog=BACKLOG))
            return port
        limits = self.limits
        self.opened(
            SecurePort(
                listening,
                credentials,
                self.connect,
                handshake_seconds_max=limits.tls_handshake_seconds_max,
                shutdown_seconds_max=limits.write_stall_seconds_max,
                shaking_max=limits.connections_max,
                connections_max=limits.connections_max + TLS_CONNECTIONS_SPARE,
            )
        )
        return port

    def opened(self, listener: asyncio.Server | SecurePort) -> None:
        """`close` closes it. From now on, the server looks at its connections once a second."""
        self._listeners.append(listener)
        if self._look_handle is None:
            self._look()

    def connect(self, *, ops: bool = False) -> Connection:
        """The protocol for a connection that was just accepted."""
        self.connections_accepted += 1
        return Connection(self, ops=ops)

    def speak_http2(self, *, ops: bool) -> Http2Connection:
        """The protocol for a connection whose client has asked for HTTP/2."""
        return Http2Connection(self, ops=ops)

    def retire(self) -> None:
        """Reports that the node is not ready. It still answers everything, and closes each connection
        afterwards, so that clients move to other nodes."""
        self.service.retire()
        self.closing = True

    async def drain(self, timeout_s: float = 5.0) -> None:
        """Refuses new writes, and waits until all requests are answered."""
        self.retire()
        self.service.drain()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self.requests_in_flight or await self.in_flight_elsewhere():  # noqa: ASYNC110 (it tells nobody)
                    await asyncio.sleep(IDLE_LOOK_S)

    async def close(self, timeout_s: float = 1.0) -> None:
        """Closes the listeners, then the connections: idle ones at once, others after at most `timeout_s`.
        Watches end as soon as their clients have everything."""
        self._stop_listening()
        for connection in list(self.connections):
            connection.close_if_idle()
        await _until_none(lambda: len(self.connections) + len(self.followers), timeout_s)
        self.abort()
        await self._end_tasks()
        if self.admission.guard is not None:
            await self.admission.guard.close()
        self.hasher.close()
        await self._operations.close()
        await self.forwarder.close()

    def abort(self) -> None:
        """Closes the listeners and drops every connection at once. `close` must still be called."""
        self._stop_listening()
        for each in [*self.connections, *self.followers]:
            each.abort()

    def _stop_listening(self) -> None:
        self.retire()
        if self._look_handle is not None:
            self._look_handle.cancel()
        for server in self._listeners:
            server.close()
        self._listeners.clear()

    def _last_asked(self) -> str | None:
        asked, self.asked = self.asked, None
        return asked

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs `work` in a task. It is cancelled if it still runs when the server closes."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _end_tasks(self) -> None:
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _guard(self, issuers: Verifier | None, notes: Notes | None) -> Guard:
        return Guard(
            lambda: self.service.machine.tokens, self.hasher, self._refresh, issuers=issuers, notes=notes
        )

    async def _refresh(self) -> None:
        """Waits until this node has the newest tokens."""
        await self.service.reach(LINEARIZABLE, timeout_s=TOKEN_REFRESH_S)

    def _look(self) -> None:
        now = time.monotonic()
        self.presence.stay()
        self._look_handle = asyncio.get_running_loop().call_later(LOOK_S, self._look)
        for connection in list(self.connections):
            connection.look(now)
        self.followers.look()

    def _returned(self, away_s: float) -> None:
        """This process was paused for `away_s` seconds: drops all earlier requests and their connections."""
        log.warning("was_away seconds=%.1f connections=%d", away_s, self.connections_open)
        for task in self._tasks:
            task.cancel()
        for connection in list(self.connections):
            connection.drop()

    # --- one request -------------------------------------------------------------------------------

    async def answer(self, call: Call, *, ops: bool) -> Answer | Streamed:
        """Answers a request that runs in a task. Raises ConnectionError if the client is gone."""
        made: Answer | Streamed
        if call.headers.get("Origin") in self.admission.sites.origins and not ops:
            call.add_header("Access-Control-Allow-Origin", call.headers["Origin"])
            call.add_header("Access-Control-Expose-Headers", "*")
            call.add_header("Vary", "Origin")
            if call.line[1] == b"OPTIONS":  # the browser asks what a page may send
                return Answer(204, fields=PREFLIGHT)
        try:
            await self._admit(call, ops=ops)
            if self.requests.spans is not None:
                context = trace_context(call.headers)
                call.span, call.trace = self.requests.spans.begin(call.method, call.endpoint.label, context)
            made = await self._handle(call)
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001  # the edge: whatever it is, the client is told
            made = self.refusal(call, error)
        status = made.answer.status if isinstance(made, Streamed) else made.status
        audited = call.endpoint.route is not None and call.route.audited and not call.sent_on
        if audited and status not in (401, 403, 429):
            self._audit(call, status)
        call.record(status)
        if call.endpoint.told is not None and isinstance(made, Answer):
            return call.endpoint.told(call, made)
        return made

    async def _admit(self, call: Call, *, ops: bool) -> None:
        """Finds the route and the caller, and parses the query. Raises the error if the request is
        refused."""
        refused = call.head.refusal
        if refused is not None and not call.headers:  # they could not be read, nor could a token in them
            raise refused
        began = time.monotonic()  # identifying the caller is part of the request's time
        path, query = split_target(call.target)
        method = call.line[1].decode()
        try:
            found = match(method, path, query_names(query), ops=ops, others=self._others)
        except RaftkvError:
            if not ops:  # without a token, nobody learns which routes there are
                await self._identify(call, query)
            raise
        route = found.route
        call.endpoint = self._endpoint(route, method)
        call.rest = found.rest
        self.admission.site(call.head, route)
        guarded = not ops and route.access != "open"
        if guarded:
            await self._identify(call, query)
        if refused is not None:
            raise refused
        call.query = parse_query(query, route.by_name, self.limits)
        _refuse_conditions(call)
        timeout_s: float = call.query.get("timeout", self.limits.timeout_seconds)
        call.timeout_s = max(0.0, timeout_s - (time.monotonic() - began))
        if guarded:
            one_key = route.access in ("read_key", "write_key", "read_lock")
            key = keys.key_of(call) if one_key and self.admission.guard is not None else None
            self.admission.admit(call.caller, route, key, call.query)
            call.touched = self.admission.touched(route, key, call.query)

    async def _identify(self, call: Call, query: bytes | None) -> None:
        timeout_s, address = timeout_of(query, self.limits), call.connection.who
        certificate = call.connection.certificate
        call.caller = await self.admission.identify(
            call.head, certificate, timeout_s=timeout_s, address=address
        )
        if call.caller is not call.connection.caller:
            call.connection.identified(call)

    async def _handle(self, call: Call) -> Answer | Streamed:
        call.passes_on = not self.service.leads and route_of(call.headers, self.route) == "forward"
        try:
            return await call.serve()
        except NotLeader as error:
            return self.elsewhere(call, error) or await self.forwarder.relay(call)

    def elsewhere(self, call: Call, error: NotLeader) -> Answer | None:
        """The answer of a node that does not lead to a request that needs the leader. None: pass the request
        on."""
        route = route_of(call.headers, self.route)
        if route == "forward":
            return None
        return self.refusal(call, error) if route == "local" else redirect(call.target, error)

    def refusal(self, call: Call, error: Exception) -> Answer:
        """Turns an error into an answer. The only place that does."""
        write = call.endpoint.effect == "write"
        if not isinstance(error, RaftkvError):
            log.error(
                "internal_error request_id=%s route=%s", call.request_id, call.endpoint.label, exc_info=error
            )
            kind = InternalErrorOnWrite if write else InternalError
            error = kind(
                f"something went wrong on this node; its log has it under request id {call.request_id}"
            )
        self.admission.denied(call.caller, call.what, error, call.request_id)
        leader_url = self.service.leadership.leader_url
        made = problem(error, request_id=call.request_id, leader_url=leader_url, write=write)
        close = isinstance(error, Draining)
        return Answer(made.status, encode_json(made), PROBLEM, problem_headers(error), close)

    def _audit(self, call: Call, status: int) -> None:
        self.admission.audit.done(
            call.caller.who,
            call.what,
            status=status,
            revision=self.service.machine.revision,
            request_id=call.request_id,
            target=call.target_id or (call.rest or b"").decode("ascii", "replace"),
        )

    # --- called by the connections -----------------------------------------------------------------

    def flush_soon(self, connection: AnyConnection) -> None:
        """Flushes after everything that is ready to run now, so that many answers become one write."""
        if not self._flushes:
            asyncio.get_running_loop().call_soon(self._flush)
        self._flushes[connection] = None

    def answered_at_once(self, connection: AnyConnection) -> None:
        """Flushes what waited for nothing, such as a stale read. If several clients ask, all requests that
        have come are read first: so each takes a quarter less time. One client alone is answered at once."""
        before, self._last_at_once = self._last_at_once, id(connection)
        if before == id(connection):
            connection.flush()
        else:
            self.flush_soon(connection)

    def _flush(self) -> None:
        flushes, self._flushes = self._flushes, {}
        for connection in flushes:
            connection.flush()

    def common_headers(self, now: float) -> str:
        """Header lines of every answer. Made anew when a number in them or the second has changed. `now` is
        monotonic."""
        leadership = self.service.leadership
        revision = self.service.machine.revision
        if (
            revision != self._told_revision
            or leadership is not self._told_leadership
            or now >= self._told_until
        ):
            self._told_revision, self._told_leadership = revision, leadership
            if now >= self._told_until:
                second, past = divmod(time.time(), 1.0)
                self._told_until = now + 1.0 - past
                self._date = formatdate(second, usegmt=True)
            leader = f"Raftkv-Leader: {leadership.leader_url}\r\n" if leadership.leader_url else ""
            self._common_text = (
                f"Date: {self._date}\r\n"
                "Cache-Control: no-cache\r\n"  # or a proxy may answer a read with what was there before
                f"Raftkv-Revision: {revision}\r\n"
                f"Raftkv-Served-By: {self.service.name}\r\n"
                f"{leader}Raftkv-Term: {leadership.term}\r\n"
            )
        return self._common_text


def _refuse_conditions(call: Call) -> None:
    """A write with a condition that its route doesn't know would happen in any case."""
    for name in CONDITION_HEADERS:
        if name in call.headers and call.route.effect == "write" and name not in call.route.headers:
            raise BadRequest(
                f"header {name}: {call.what} does not take it; allowed is a condition on a write of one key, "
                "or compare in /v1/txn"
            )


async def _none() -> int:
    return 0


async def _until_none(left: Callable[[], int], timeout_s: float) -> None:
    """Polls, so that requests don't have to report their end."""
    deadline = time.monotonic() + timeout_s
    while left() and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(IDLE_LOOK_S)


def redirect(target: bytes, error: NotLeader) -> Answer:
    """Redirects to the leader's advertised URL, with path and query byte for byte as they came."""
    path, query = split_target(target)
    target = path if query is None else path + b"?" + query
    body = encode_json({"leader": error.leader, "location": error.leader_url})
    return Answer(307, body, JSON, (("Location", error.leader_url + target.decode()),))


def limit_unsent(listening: socket.socket) -> None:
    """For all connections that come to this socket."""
    if hasattr(socket, "TCP_NOTSENT_LOWAT"):
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)


def raise_open_files_limit() -> int:
    """Raises the limit as far as possible. Returns how many files this process may have open."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else hard
    with suppress(ValueError, OSError):  # a container may forbid it; then the soft limit stands
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def connections_within(limits: Limits, open_files: int) -> Limits:
    """Lowers the cap on connections to what so many open files leave room for. Beyond it, accepting would
    fail, and so would the journal."""
    cap = max(open_files - FILES_RESERVED, open_files // 2)
    if limits.connections_max <= cap:
        return limits
    log.warning("connections_capped max=%d open_files=%d", cap, open_files)
    return replace(limits, connections_max=cap)


@contextmanager
def _address_named(flag: str, host: str, port: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else str(error)
        raise ConfigError(f"{flag} {host}:{port}: can't listen there: {reason}") from error
