"""The one path that every request takes, whatever its protocol.

    authenticate   finds the caller, and counts the request against its rate limit      `authentication.py`
    decode         the protocol turns the request into a plan, such as a `Write`        `request.py`
    authorize      the route, then each operation                                       `authorization.py`
    admit          limits on what is in flight, quota, idempotency keys                 `service/`
    execute        proposes the write or forwards it, or waits for the read barrier     `service/`
    encode         the protocol turns the result into a response
    audit          records administrators' actions, denials, and which keys were used
    measure        metrics, the request log and spans, once the response is written

**In a task.** `Pipeline.serve` runs these steps in a task, and can serve any request. Other requests run
during each `await`, so a step can't rely on state that it read before one.

**On the fast path.** A task costs more than a small write, so HTTP/1.1 and gRPC first try `Pipeline.start`,
which runs the same steps through callbacks. That leaves plain HTTP/2, and the requests that wait for anything
but consensus: the rest of their body, the check of a new token, a time slice for expensive work, or a handler
with several steps. Each kind of plan has a chain of callbacks, which carry the request and its plan:

    Write     _write         ->  _written                                         ->  _finish
    Renewal   _renew         ->  _renewed                                         ->  _finish
    Lookup    _read_barrier  ->  _fresh  ->  _lookup  ->  (_resolve)  ->  _found  ->  _finish

The Raft engine makes most of these calls, and an exception there would stop the node. So a step turns its
errors into a response. If a request has to wait for something else after all, such as a long value or the
relay, a task completes it.

**At the leader.** A handler runs on this node first, and raises NotLeader if only the leader can serve the
request. `Request.routing` says what happens then:

    forward    the whole request is relayed to the leader (`relay/`), whose response the client gets
    redirect   307, with the leader's URL
    local      503 not_leader

A request is *next* once all earlier responses on its connection have been written.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, cast

from raftkv.access.bootstrap import TOKENS_ARE_RESTORED
from raftkv.api.pipeline import time_slices, writes
from raftkv.api.pipeline.accounting import ClientAccounting
from raftkv.api.pipeline.authentication import AccessControl
from raftkv.api.pipeline.authorization import (
    audit_denial,
    audit_keys,
    audit_request,
    authorize_route,
    forwarded_check,
    is_forbidden,
    permit,
    permit_lookup,
    permit_renewal,
)
from raftkv.api.pipeline.relay.relay import Relay
from raftkv.api.pipeline.request import (
    Lookup,
    Prefetch,
    Renewal,
    Request,
    RequestPipeline,
    RequestPlan,
    Steps,
    Streamed,
    Write,
    reject_conditions,
)
from raftkv.api.pipeline.router import Router
from raftkv.api.pipeline.routes.route import ADMINISTRATION
from raftkv.api.pipeline.scheduler import Scheduler
from raftkv.api.pipeline.telemetry.causes import Causes
from raftkv.api.pipeline.telemetry.request_log import CompletedRequest, RequestLog, Spans
from raftkv.api.pipeline.telemetry.trace import trace_context
from raftkv.api.wire.conditions import REVISION
from raftkv.api.wire.content import INTEGRITY_HEADERS, BodyClaims
from raftkv.api.wire.origins import PREFLIGHT
from raftkv.api.wire.parsing import origin_form, parse_timeout, split_target
from raftkv.api.wire.problems import PROBLEM, problem, problem_headers
from raftkv.api.wire.responses import EVENTS, JSON, Response, encode_json
from raftkv.backup.tiered.cache import Read, Values, when_read
from raftkv.backup.tiered.resolver import filled, has_offloaded_value
from raftkv.config.limits import Limits
from raftkv.errors import (
    Draining,
    InternalError,
    InternalErrorOnWrite,
    NoLeader,
    NotLeader,
    Overloaded,
    RaftkvError,
    Unauthenticated,
)
from raftkv.kv.operations import Put
from raftkv.kv.record import Record, is_reference
from raftkv.service.consensus import WriteOutcome
from raftkv.service.kv_service import LONG_BYTES, KVService
from raftkv.service.reads.barrier import LINEARIZABLE, check_started, is_starting
from raftkv.service.writes.dispatch import ForwardedIntake
from raftkv.system.clock import seconds_until

log = logging.getLogger("raftkv.http")

CLIENT_CLOSED: Final = 499  # The audit log has this status for a request without a response, as nginx does.
# With more reads at the barrier, a prefetch's extra lookup costs more time than it saves.
PREFETCHES_MAX: Final = 4
STARTING_POLL_S: Final = 0.01  # how often a write checks whether the node is still starting

# A function that returns the coroutine. A coroutine object would never be awaited if its task were cancelled
# before it starts.
_Work = Callable[[], Coroutine[Any, Any, Response | Streamed | Steps]]
Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class Restarting(Protocol):
    """A connection that starts reads without a task, although their response may have to be streamed."""

    def restart_in_task(self, request: Request) -> None:
        """Serves the request again from the beginning, in a task. Its response must be the next one due."""
        ...


class Pipeline(RequestPipeline):
    """Serves the requests of both APIs. A server has one.

    `spawn` runs a coroutine in a task that ends with the server.
    """

    def __init__(
        self,
        service: KVService,
        access_control: AccessControl,
        router: Router,
        *,
        limits: Limits,
        accounting: ClientAccounting,
        scheduler: Scheduler,
        requests: RequestLog,
        spawn: Spawn,
        published_urls: dict[str, str],
    ) -> None:
        self.service = service
        self.access_control = access_control
        self.router = router
        self.limits = limits
        self.accounting = accounting
        self._request_counts = accounting.requests
        self.scheduler = scheduler
        self.requests = requests
        self.spawn = spawn
        self.published_urls = published_urls
        self.causes = Causes()
        self.relay = Relay(service, limits)
        self._consensus = service.consensus  # Reading `machine` from here avoids a property call.
        authorizer = partial(forwarded_check, service, access_control)
        service.consensus.on_forwarded(ForwardedIntake(service.consensus, service.writes, authorizer).accept)

    async def serve(
        self, request: Request, method: bytes | None = None, *, ops: bool = False
    ) -> Response | Streamed:
        """Returns the response to any request, also if that fails. Raises ConnectionError if the client is
        gone.

        `method` is from the request line, or None if the endpoint is known already, as with gRPC. `ops` means
        that the request came to the listener for probes and metrics, which needs no token.
        """
        if request.headers.get("Origin") in self.access_control.sites.origins and not ops:
            _allow_origin(request)
            if method == b"OPTIONS":
                return Response(204, fields=PREFLIGHT)
        response: Response | Streamed
        has_begun = False
        try:
            if method is not None:
                await self._route(request, method.decode(), ops=ops)
            elif request.route.access != "open":
                await self._authenticate(request)
            if not ops and request.route.access != "open":
                authorize_route(request)
            _begin_span(request, self.requests.spans)
            has_begun = True
            response = await _serve_or_relay(request, self.relay)
            if isinstance(response, Response) and response.status == 202:
                _publish_location(request, response)
        except (ConnectionError, asyncio.CancelledError):
            if has_begun:  # It may have written already, and a client must not escape the audit by leaving.
                audit_request(request, CLIENT_CLOSED)
            raise
        except Exception as error:  # noqa: BLE001  # top-level handler: always send a response
            response = error_response(request, error)
            if isinstance(error, RaftkvError) and error.retryable and _is_event_source(request):
                audit_request(request, response.status)
                return _as_event(request, error, response)
        audit_request(request, response.head.status if isinstance(response, Streamed) else response.status)
        if request.endpoint.render is not None and isinstance(response, Response):
            return request.endpoint.render(request, response)
        return response

    async def _route(self, request: Request, method: str, *, ops: bool) -> None:
        """Finds the endpoint and the caller. An unknown route or an unacceptable header is reported only
        after the caller has been authenticated."""
        rejected = request.head.rejection
        if rejected is not None and not request.headers:  # the headers were malformed, so there is no token
            raise rejected
        path, query = split_target(request.target)
        request.start_timeout(parse_timeout(query, self.limits))
        try:
            request.endpoint, request.path_argument = self.router.find(method, path, query, ops=ops)
        except RaftkvError as error:
            rejected, is_open = error.bare(), False
        else:
            self.access_control.check_site(request.head, request.route)
            self.access_control.check_cluster(request.head)
            is_open = request.route.access == "open"
        if not ops and not is_open:
            await self._authenticate(request)
        if rejected is not None:
            raise rejected
        request.parsed = self.router.query(request.endpoint, query)
        reject_conditions(request)
        if method in ("PUT", "POST") and not INTEGRITY_HEADERS.isdisjoint(request.headers):
            request.body.expect(BodyClaims(method, request.headers, request.body.length))

    async def _authenticate(self, request: Request) -> None:
        connection = request.connection
        route = request.endpoint.route  # None if nothing matches the request
        if route is not None and route.is_for_monitoring:
            monitor = self.access_control.identify_monitor(request.head, connection.certificate)
            if monitor is not None:
                request.caller = monitor
                return
        try:
            request.caller = await self.access_control.identify(
                request.head, connection.certificate, deadline=request.deadline, address=connection.who
            )
        except Unauthenticated as error:
            if route is not None and route.name == "docs":
                # Every problem's `type` links here, and a link can't carry a token.
                advice = "In a browser, sign in to the console at /, and choose API"
            elif error.is_unknown and self.service.leadership.predecessors:
                advice = TOKENS_ARE_RESTORED  # Every response names the predecessors, so this is no secret.
            elif not error.presented and self.access_control.is_closed_by_tokens:
                advice = "The cluster has had tokens, so it is open only if its nodes run with --auth off"
            else:
                raise
            raise Unauthenticated(f"{error}. {advice}", presented=error.presented) from None
        if request.caller is not connection.caller:
            connection.identified(request)

    async def execute(self, request: Request, plan: RequestPlan) -> Response | Streamed:
        """Executes a plan, and raises its errors."""
        if isinstance(plan, Write):
            return plan.encode(request, await writes.write(request, plan.command, size_bytes=plan.size_bytes))
        if isinstance(plan, Renewal):
            permit_renewal(request, (plan.lease,))
            (ttl_ms,) = await self.service.leases.renew_all((plan.lease,), deadline=request.deadline)
            return plan.encode(request, plan.lease, ttl_ms)
        if not isinstance(plan, Lookup):
            return await plan()
        permit(request, plan)
        await request.read_barrier(plan.freshness)
        response = await _scheduled_lookup(request, plan)
        return response if isinstance(response, Response) else await response()

    def start(self, request: Request) -> bool:
        """Starts a request on the fast path. Its endpoint, query and whole body must be known. The
        connection's `responded` is called with the response, possibly before this returns.

        Returns False, having done nothing, if the request needs `serve`. That includes a request that can't
        be authenticated or decoded, so that both paths report errors in the same order.
        """
        access_control = self.access_control
        guarded = access_control.guard is not None
        try:
            if request.head.predecessors:
                access_control.check_cluster(request.head)
            if guarded:
                request.caller = access_control.known_caller(request.head, request.connection.certificate)
            plan = request.endpoint.decode(request)  # type: ignore[misc]  # only such endpoints come here
            if not self._can_start(request, plan):
                return False
        except Exception:  # noqa: BLE001  # `serve` hits the same error, and reports it
            return False
        request.plan = plan
        try:
            is_checked = guarded or access_control.audit.writes
            if is_checked:
                self._count_and_authorize(request, plan)
            if type(plan) is Write:
                self._write(request, plan, is_checked=is_checked)
            elif type(plan) is Lookup:
                self._read_barrier(request, plan)
            else:
                assert type(plan) is Renewal
                self._renew(request, plan)
        except Exception as error:  # noqa: BLE001  # top-level handler: always send a response
            self.fail(request, error)
        return True

    def _can_start(self, request: Request, plan: RequestPlan) -> bool:
        """Whether the plan has nothing to wait for but consensus."""
        consensus = self._consensus
        if type(plan) is Write:
            if consensus.leadership_moves and not (request.may_forward and consensus.forwards_writes):
                return False  # It waits for the next leader in a task.
            command = writes.fenced(request, plan.command) if request.parsed.values else plan.command
            if type(command) is Put:
                return True
            # A transaction that only reads bypasses the log, and one over many keys waits for a time slice.
            is_short = plan.is_short or not (
                command.only_reads or time_slices.many_range_keys(request, command)
            )
            # A forbidden command takes the fast path whatever its size. A client of `/v1/multiplex` can see
            # which path a request took, and could otherwise learn how many keys a forbidden range has.
            return (is_short or is_forbidden(request, command)) and not is_starting(consensus.machine)
        if type(plan) is Lookup:
            revision = plan.freshness.min_revision  # It may have to wait until this is applied here.
            return revision is None or revision <= self.service.machine.revision
        return type(plan) is Renewal and not consensus.leadership_moves

    def _count_and_authorize(self, request: Request, plan: RequestPlan) -> None:
        if request.caller is not request.connection.caller:
            request.connection.identified(request)
        self.access_control.check_rate(request.caller)
        authorize_route(request)
        if type(plan) is Lookup:
            permit_lookup(request, plan)

    def _write(self, request: Request, plan: Write, *, is_checked: bool) -> None:
        self.service.writes.write_soon(
            (writes.prepare(request, plan.command, request.head.idempotency_key, is_checked=is_checked),),
            partial(self._written, request, plan),
            deadline=request.base_deadline,
            size_bytes=plan.size_bytes,
            owner=request.caller.id,
            forward=request.may_forward,
        )

    def _written(self, request: Request, plan: Write, outcome: WriteOutcome) -> None:
        if isinstance(outcome, RaftkvError):
            self.fail(request, outcome)
            return
        applied = outcome[0]  # The request has only one command.
        # A result may refer to an offloaded value. That value is fetched, and this step runs again. Most
        # clusters have no offloaded values (`objects.count` is 0), which is cheaper to check than the result.
        if self._consensus.machine.objects.count and has_offloaded_value(applied.result):
            self.service.resolver.committed_soon(
                applied, partial(self._written, request, plan), request.deadline
            )
            return
        try:
            response = plan.encode(request, writes.result_of(request, applied))
        except Exception as error:  # noqa: BLE001  # top-level handler
            response = error_response(request, error)
        self._finish(request, response)

    def _renew(self, request: Request, plan: Renewal) -> None:
        permit_renewal(request, (plan.lease,))
        self.service.leases.renew_soon(
            plan.lease, partial(self._renewed, request, plan), deadline=request.base_deadline
        )

    def _renewed(self, request: Request, plan: Renewal, outcome: int | RaftkvError) -> None:
        if isinstance(outcome, NoLeader) and self._consensus.leadership_moves:  # Repeating it is safe.
            self._continue_in_task(request, partial(_serve_or_relay, request, self.relay))
            return
        if isinstance(outcome, RaftkvError):
            self.fail(request, outcome)
            return
        try:
            response = plan.encode(request, plan.lease, outcome)
        except Exception as error:  # noqa: BLE001  # top-level handler
            response = error_response(request, error)
        self._finish(request, response)

    def _read_barrier(self, request: Request, plan: Lookup) -> None:
        reads = self.service.reads
        others = reads.in_flight
        reads.read_barrier_soon(
            plan.freshness,
            partial(self._fresh, request, plan),
            deadline=request.base_deadline,
            owner=request.caller.id,
        )
        if not self._consensus.machine.objects.count:  # No value is offloaded.
            return
        is_waiting = reads.in_flight > others  # Otherwise the barrier has already passed.
        if is_waiting and others < PREFETCHES_MAX:
            self._prefetch(request, plan)

    def _prefetch(self, request: Request, plan: Lookup) -> None:
        """Starts to fetch an offloaded value while the request waits for its read barrier. The key rarely
        changes meanwhile, so the fetch is seldom wasted."""
        record = self.service.machine.lookup(plan.key)
        if record is not None and plan.needs_value and request.connection.is_next(request):
            read = self.service.resolver.start_read(record, LONG_BYTES)
            plan.prefetch = None if read is None else Prefetch(record, read)

    def _fresh(self, request: Request, plan: Lookup, error: RaftkvError | None) -> None:
        """Continues after the read barrier. A pipelined read is looked up only when its response is next, so
        that it holds no memory meanwhile."""
        if error is not None:
            self.fail(request, error)
        elif request.connection.is_next(request):
            self._lookup(plan, request)
        else:
            request.deferred = partial(self._lookup, plan)

    def _lookup(self, plan: Lookup, request: Request) -> None:
        """`request` comes last, so that `Request.deferred` need not refer back to its own request."""
        record = self._consensus.machine.lookup(plan.key)
        if record is not None and is_reference(record):
            self._resolve(request, plan, record)
        elif record is not None and len(record) > LONG_BYTES:
            self._continue_in_task(request, partial(_scheduled_lookup, request, plan))
        else:
            self._found(request, plan, record)

    def _resolve(self, request: Request, plan: Lookup, record: Record) -> None:
        """Responds with an offloaded value: from a prefetch, the cache or the backup store. A long one needs
        a task."""
        resolver = self.service.resolver
        if plan.prefetch is not None and plan.prefetch.record == record:
            read: Read | None = plan.prefetch.read
        else:
            cached = resolver.cached(record, LONG_BYTES)
            if cached is not None or not plan.needs_value:
                self._found(request, plan, record if cached is None else cached)
                return
            read = resolver.start_read(record, LONG_BYTES)
        # The value is too long, or the cache can't start another read.
        if read is None:
            self._continue_in_task(request, partial(_scheduled_lookup, request, plan))
            return

        def fetched(values: Values | Exception) -> None:
            if isinstance(values, Exception):
                self.fail(request, values)
            elif self.service.machine.lookup(plan.key) == record:
                self._found(request, plan, filled(record, values))
            else:  # The response must have the key as it is at the revision that it reports.
                self._continue_in_task(request, partial(_scheduled_lookup, request, plan))

        when_read(read, fetched, request.deadline)

    def _found(self, request: Request, plan: Lookup, record: Record | None) -> None:
        try:
            response = _encode_record(request, plan, record)
        except Exception as error:  # noqa: BLE001  # top-level handler
            response = error_response(request, error)
        self._finish(request, response)

    def fail(self, request: Request, error: Exception) -> None:
        """Completes a request that `start` has begun, or that a connection rejects."""
        if not isinstance(error, NotLeader) or request.connection.gone:
            self._finish(request, error_response(request, error))
            return
        response = _instead_of_relay(request, error)
        if response is not None:
            self._finish(request, response)
            return
        request.queued_for_relay = True
        if request.connection.is_next(request):
            self._start_relay(request)
        else:  # Pipelined writes are relayed one by one, so that a retry can't reorder them.
            request.deferred = self._start_relay

    def _start_relay(self, request: Request) -> None:
        if not seconds_until(request.deadline):
            detail = (
                "the request timed out behind earlier requests on the same connection; nothing was written, "
                "try again"
            )
            self.fail(request, Overloaded(detail))
            return
        _begin_span(request, self.requests.spans)
        self._continue_in_task(request, partial(self.relay.relay, request))

    def _continue_in_task(self, request: Request, work: _Work) -> None:
        self.spawn(self._finish_with(request, work))

    async def _finish_with(self, request: Request, work: _Work) -> None:
        try:
            response = cast(Response | Steps, await work())
        except ConnectionError:
            return  # the client is gone
        except Exception as error:  # noqa: BLE001  # top-level handler
            response = error_response(request, error)
        self._finish(request, response)

    def _finish(self, request: Request, response: Response | Steps) -> None:
        """Hands the response to the connection. Never raises."""
        try:
            if not isinstance(response, Response):  # The response takes more steps after all.
                cast(Restarting, request.connection).restart_in_task(request)
                return
            if request.touched is not None:
                audit_keys(request, response.status)
            if response.status == 429 and "Raftkv-Forwarded-By" not in request.headers:
                request.connection.throttle()  # a relaying node's connection also carries other clients
            request.response = response
            request.connection.responded(request)
        except Exception:
            log.exception("internal_error request_id=%s route=%s", request.request_id, request.endpoint.label)

    def measure(self, request: Request, response: Response, now: float, *, streamed: bool = False) -> None:
        """Call this once for each request, when its response has been written."""
        endpoint, status = request.endpoint, response.status
        seconds = now - request.arrived_at - request.excluded_s
        endpoint.times.add(status, seconds)
        if seconds >= self.requests.observe_s or status >= 500:
            ended = CompletedRequest(
                method=endpoint.method,
                route=endpoint.label,
                status=status,
                seconds=seconds,
                request_id=request.request_id,
                headers=request.headers,
                body=response.body,
                streamed=streamed,
                probe=not endpoint.uses_store,
            )
            self.requests.ended(ended, request.span)
        if not endpoint.uses_store:
            return
        try:
            # This inlines `request.client`, to save a call.
            self._request_counts[request.caller.id or request.connection.who] += 1
        except KeyError:
            self.accounting.add_owner(request.client)
        if self.causes.count_request():
            self.causes.sample(request.caller.who, _key_or_prefix(request))


def error_response(request: Request, error: Exception) -> Response:
    """Turns an error into a problem document, and audits it if it is a denial.

    Anything but a `RaftkvError` is a bug. It is logged, and the client gets a 500 without its details.
    """
    write = request.endpoint.effect == "write"
    if not isinstance(error, RaftkvError):
        log.error(
            "internal_error request_id=%s route=%s",
            request.request_id,
            request.endpoint.label,
            exc_info=error,
        )
        kind = InternalErrorOnWrite if write else InternalError
        error = kind(f"internal error; see request id {request.request_id} in this node's log")
    # This drops the traceback. One of its frames may refer to the error, and that cycle would keep the body.
    error.bare()
    audit_denial(request, error)
    leader_url = request.service.leadership.leader_url
    body = problem(error, request_id=request.request_id, leader_url=leader_url, write=write)
    close = isinstance(error, Draining)
    return Response(body.status, encode_json(body), PROBLEM, problem_headers(error), close=close)


def _is_event_source(request: Request) -> bool:
    route = request.endpoint.route
    is_watch = route is not None and EVENTS in route.produces and request.method == "GET"
    return is_watch and request.headers.get("Accept") == EVENTS


def _as_event(request: Request, error: RaftkvError, response: Response) -> Response:
    """Turns an error response into a stream of one event. An `EventSource` reconnects when a stream ends, but
    gives up for good on any status but 200 (HTML standard, "Server-sent events").

    The event repeats the client's position, because by that standard, one without an id resets it."""
    position = request.headers.get("Last-Event-ID", "")
    event_id = f"id: {position}\n" if REVISION.fullmatch(position) else ""
    body = f"{event_id}event: {error.code}\ndata: ".encode() + response.body + b"\n\n"
    return Response(200, body, EVENTS, close=response.close)


async def _scheduled_lookup(request: Request, plan: Lookup) -> Response | Steps:
    """Reads the key after the read barrier. It may wait for a time slice, and for the backup store."""
    if request.service.has_long_value(plan.key):
        await time_slices.take(request)
    if not plan.needs_value:
        return _encode_record(request, plan, request.service.machine.lookup(plan.key))
    return _encode_record(request, plan, await request.service.queries.lookup(plan.key, request.deadline))


def _encode_record(request: Request, plan: Lookup, record: Record | None) -> Response | Steps:
    """Responds with a record, which must be from the revision that this node has applied now."""
    request.recheck_rights()
    request.revision = request.pipeline.service.consensus.machine.revision
    return plan.encode(request, plan.key, record)


async def _serve_or_relay(request: Request, relay: Relay) -> Response | Streamed:
    """Returns this node's response or the leader's. Raises the errors of the handler and of the relay."""
    try:
        return await _serve_with_leader(request)
    except NotLeader as error:
        response = _instead_of_relay(request, error)
    return response or await _relay_to_leader(request, relay)


def _instead_of_relay(request: Request, error: NotLeader) -> Response | None:
    """Returns a redirect or an error as `Request.routing` says, or None if the request is to be relayed."""
    routing = request.routing
    if routing == "forward":
        return None
    return error_response(request, error) if routing == "local" else _redirect(request, error)


async def _serve_with_leader(request: Request) -> Response | Streamed:
    """Runs the handler, and lets the request wait out an election or a leadership transfer.

    A write waits before its handler runs, because the handler may consume the body. A read is retried after
    NoLeader instead, because only its handler knows whether it needs a leader. An administrative request is
    retried too, because a transfer can begin while its handler waits, for example for a password hash.
    Retrying is safe, since NoLeader means that the request had no effect.
    """
    consensus, effect = request.pipeline.service.consensus, request.route.effect
    if effect == "write" and consensus.leadership_moves:
        await consensus.wait_for_leader(deadline=request.deadline)
    # Without a leader, the handler reports that instead.
    while effect == "write" and is_starting(consensus.machine) and consensus.leadership.leader is not None:
        await asyncio.sleep(STARTING_POLL_S)
        if not seconds_until(request.deadline):
            check_started(consensus.machine)
    while True:
        try:
            return await request.serve()
        except NoLeader as error:
            is_repeatable = effect == "read" or request.route.access in ADMINISTRATION
            if not is_repeatable or not consensus.leadership_moves or not seconds_until(request.deadline):
                raise
            no_leader = error.bare()  # Compiled code must not await while it handles an exception.
        await consensus.wait_for_leader(deadline=request.deadline)
        if request.service.leadership.leader is None:
            raise no_leader


async def _relay_to_leader(request: Request, relay: Relay) -> Response | Streamed:
    """Relays the request to the leader.

    After a change of users or roles through the etcd API, this also waits until the change is applied here.
    etcd's clients expect it to be in effect on the member that acknowledged it.
    """
    response = await relay.relay(request)
    route = request.route
    if not request.endpoint.is_native and (route.access, route.effect) == ("cluster", "write"):
        with suppress(RaftkvError):  # the change is made in any case
            await request.read_barrier(LINEARIZABLE)
    return response


def _redirect(request: Request, error: NotLeader) -> Response:
    """Redirects to the leader, with the path and query unchanged."""
    url = request.published_url(error.leader) or error.leader_url
    body = encode_json({"leader": error.leader, "location": url})
    return Response(307, body, JSON, (("Location", url + origin_form(request.target)),))


def _publish_location(request: Request, response: Response) -> None:
    """Points the `Location` of an operation on the leader to a URL that this client can reach."""
    leadership = request.service.leadership
    advertised, published = leadership.leader_url, request.published_url(leadership.leader or "")
    if advertised and published:
        response.headers = tuple(
            (name, value.replace(f"{advertised}/", f"{published}/") if name == "Location" else value)
            for name, value in response.headers
        )


def _begin_span(request: Request, spans: Spans | None) -> None:
    """Starts the span of a request in a task, or of one that the fast path relays. If the request is relayed,
    the leader needs the span as the parent of its own.

    Other requests get theirs afterwards, in `Pipeline.measure`. `spans` is None if tracing is off.
    """
    if spans is not None:
        request.span, request.trace = spans.begin(
            request.method, request.endpoint.label, trace_context(request.headers)
        )


def _allow_origin(request: Request) -> None:
    """Lets the web page that has sent the request read the response (CORS)."""
    request.add_header("Access-Control-Allow-Origin", request.headers["Origin"])
    request.add_header("Access-Control-Expose-Headers", "*")
    request.add_header("Vary", "Origin")


def _key_or_prefix(request: Request) -> bytes:
    """Returns what the load statistics attribute the request to, or b"" if it names no key."""
    subject = request.plan.command if isinstance(request.plan, Write) else request.plan
    key = getattr(subject, "key", None)  # Only lookups and the commands on one key have this.
    return key or request.path_argument or request.query.get("prefix") or b""
