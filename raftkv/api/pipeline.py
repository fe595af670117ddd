"""The one path that every request takes, whatever its protocol.

    authenticate   finds the caller, and counts the request against its rate limit      `admission.py`
    decode         the protocol turns the request into a plan, such as a `Write`        `request.py`
    authorize      the route, then each operation                                       `writes.py`
    admit          limits on what is in flight, quota, idempotency keys                 `service/`
    execute        proposes the write or forwards it, or waits for the read barrier     `service/`
    encode         the protocol turns the result into a response
    audit          records administrators' actions, denials, and which keys were used
    measure        metrics, the request log and spans, once the response is written

A task costs more than a small write, so `start` runs these steps through callbacks. `serve` runs the same
steps in a task, for a request that has to wait for anything but consensus: the rest of its body, the check of
a new token, its turn, or a handler with several steps.

A handler that needs the leader itself raises NotLeader. The request is then relayed there as a whole
(`relay/`), redirected or rejected, as its Raftkv-Route says.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final, cast

from raftkv.api import costs, writes
from raftkv.api.admission import Admission
from raftkv.api.inputs import key_of, refuse_conditions
from raftkv.api.relay.relay import Relay
from raftkv.api.request import (
    Lookup,
    Plan,
    Prefetch,
    Renewal,
    Request,
    RequestPipeline,
    Restarting,
    Steps,
    Streamed,
    Write,
)
from raftkv.api.router import Router
from raftkv.api.scheduler import Scheduler
from raftkv.api.telemetry.causes import Causes
from raftkv.api.telemetry.request_log import Ended, RequestLog
from raftkv.api.telemetry.trace import trace_context
from raftkv.config.limits import Limits
from raftkv.errors import (
    Draining,
    InternalError,
    InternalErrorOnWrite,
    NoLeader,
    NotLeader,
    Overloaded,
    RaftkvError,
)
from raftkv.kv.operations import Put
from raftkv.kv.record import Record, is_reference
from raftkv.levels import WITH_HISTORY
from raftkv.model import Applied
from raftkv.net.tls.credentials import Credentials
from raftkv.service.forwarded_writes import ForwardedIntake
from raftkv.service.kv_service import LONG_BYTES, KVService
from raftkv.service.reads import LINEARIZABLE
from raftkv.system.clock import seconds_until
from raftkv.values.cache import Read, Values, when_read
from raftkv.values.resolver import filled, has_cold_value
from raftkv.wire.content import CLAIMS, BodyClaims
from raftkv.wire.origins import PREFLIGHT
from raftkv.wire.parsing import parse_timeout, split_target
from raftkv.wire.problems import PROBLEM, problem, problem_headers
from raftkv.wire.responses import JSON, Response, encode_json

log = logging.getLogger("raftkv.http")

ONE_KEY: Final = frozenset({"read_key", "write_key", "read_lock"})  # values of `Route.access`
DENIED: Final = frozenset({401, 403, 429})  # these statuses have an audit event of their own
HISTORY_POLL_S: Final = 0.01
PREFETCHES_MAX: Final = 4  # With more waiting reads, a second lookup would cost more time than it saves.

Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class Pipeline(RequestPipeline):
    """`routing` is how a follower handles a write by default. `spawn` runs a coroutine in a task that ends
    with the server. `credentials` are used to relay requests to a leader of an older release."""

    def __init__(
        self,
        service: KVService,
        admission: Admission,
        router: Router,
        *,
        limits: Limits,
        routing: str,
        turns: Scheduler,
        requests: RequestLog,
        spawn: Spawn,
        credentials: Credentials | None,
    ) -> None:
        self.service = service
        self._consensus = service.consensus  # for its machine, without the cost of a property
        self.admission = admission
        self.router = router
        self.limits = limits
        self.routing = routing
        self.turns = turns
        self.requests = requests
        self.spawn = spawn
        self.causes = Causes()
        self.relay = Relay(service, limits, credentials)
        authorizer = partial(writes.forwarded_check, service, admission)
        service.consensus.on_forwarded(ForwardedIntake(service.consensus, service.writes, authorizer).accept)

    # The steps up to `serve` run as callbacks, so each must complete the request on an error.
    #
    #   Write      _write         ->  _written                                   ->  _finish
    #   Renewal    _renew         ->  _renewed                                   ->  _finish
    #   Lookup     _read_barrier  ->  _fresh  ->  _lookup (_resolve)  ->  _found ->  _finish

    def start(self, request: Request) -> bool:
        """Starts a request whose endpoint, query and whole body are known. The response goes to
        `request.reply`.

        Returns False, having done nothing, if the request needs `serve`. That includes a request that can't
        be authenticated or decoded, so that there is one order in which errors are reported.
        """
        admission = self.admission
        guarded = admission.guard is not None
        try:
            if guarded:
                request.caller = admission.known_caller(request.head, request.connection.certificate)
            plan = request.endpoint.decode(request)  # type: ignore[misc]  # only such endpoints come here
            if not self._can_start(request, plan):
                return False
        except Exception:  # noqa: BLE001  # `serve` hits the same error, and reports it
            return False
        request.plan = plan
        try:
            is_checked = guarded or admission.audit.writes
            if is_checked:
                self._count_and_authorize(request, plan)
            if type(plan) is Write:
                self._write(request, plan, is_checked=is_checked)
            elif type(plan) is Lookup:
                self._read_barrier(request, plan)
            else:
                assert type(plan) is Renewal
                self._renew(request, plan)
        except Exception as error:  # noqa: BLE001  # the edge: the client gets a response in any case
            self.fail(request, error)
        return True

    def _can_start(self, request: Request, plan: Plan) -> bool:
        """Whether the plan has nothing to wait for but consensus."""
        consensus = self._consensus
        if type(plan) is Write:
            if consensus.leadership_moves and not (request.may_forward and consensus.forwards_writes):
                return False  # It waits for the next leader in a task.
            command = writes.fenced(request, plan.command) if request.parsed.values else plan.command
            if type(command) is Put:
                return True
            # A transaction that only reads bypasses the log, and one over many keys waits for its turn.
            is_short = plan.is_short or not (command.only_reads or costs.many_range_keys(request, command))
            return is_short and not self._awaits_history()
        if type(plan) is Lookup:
            revision = plan.freshness.min_revision  # It may have to wait until this is applied here.
            return revision is None or revision <= self.service.machine.revision
        return type(plan) is Renewal and self.service.leases.are_logged and not consensus.leadership_moves

    def _awaits_history(self) -> bool:
        """Whether the cluster has a history, but this node has yet to apply the entry that begins it. That is
        so just after a start, and it would reject every write but a plain put."""
        consensus = self._consensus
        return consensus.machine.open_history.window is None and consensus.leadership.level >= WITH_HISTORY

    def _count_and_authorize(self, request: Request, plan: Plan) -> None:
        if request.caller is not request.connection.caller:
            request.connection.identified(request)
        self.admission.check_rate(request.caller)
        self._authorize(request)
        if type(plan) is Lookup and plan.operation is not None:
            request.permit(plan.operation)

    def _write(self, request: Request, plan: Write, *, is_checked: bool) -> None:
        self.service.writes.write_soon(
            (writes.prepare(request, plan.command, request.head.idempotency_key, is_checked=is_checked),),
            partial(self._written, request, plan),
            deadline=request.deadline,
            size_bytes=plan.size_bytes,
            owner=request.caller.id,
            forward=request.may_forward,
        )

    def _written(self, request: Request, plan: Write, outcome: Sequence[Applied] | RaftkvError) -> None:
        if isinstance(outcome, RaftkvError):
            self.fail(request, outcome)
            return
        # A result may refer to a value that is only in the store. That is fetched, and this step runs again.
        # Most clusters have no objects there, which is cheaper to check than the result.
        if self._consensus.machine.objects.count and has_cold_value(outcome[0].result):
            self.service.resolver.committed_soon(
                outcome[0], partial(self._written, request, plan), request.deadline
            )
            return
        try:
            response = plan.encode(request, writes.result_of(request, outcome[0]))
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(request, error)
        self._finish(request, response)

    def _renew(self, request: Request, plan: Renewal) -> None:
        writes.permit_renewal(request, (plan.lease,))
        self.service.leases.renew_soon(
            plan.lease, partial(self._renewed, request, plan), deadline=request.deadline
        )

    def _renewed(self, request: Request, plan: Renewal, outcome: int | RaftkvError) -> None:
        if isinstance(outcome, NoLeader) and self._consensus.leadership_moves:  # Repeating it is safe.
            self.spawn(self._finish_with(request, self._serve_or_relay(request)))
            return
        if isinstance(outcome, RaftkvError):
            self.fail(request, outcome)
            return
        try:
            response = plan.encode(request, plan.lease, outcome)
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(request, error)
        self._finish(request, response)

    def _read_barrier(self, request: Request, plan: Lookup) -> None:
        reads = self.service.reads
        others = reads.in_flight
        reads.read_barrier_soon(
            plan.freshness, partial(self._fresh, request, plan), deadline=request.deadline
        )
        # The barrier may have passed at once, and then this read was not added to those in flight.
        if self._consensus.machine.objects.count and others < min(reads.in_flight, PREFETCHES_MAX):
            self._prefetch(request, plan)

    def _prefetch(self, request: Request, plan: Lookup) -> None:
        """Reads a cold value while the request waits for its barrier. The key will rarely change."""
        record = self.service.machine.lookup(plan.key)
        if record is not None and plan.needs_value and request.connection.is_next(request):
            read = self.service.resolver.start_read(record, LONG_BYTES)
            plan.prefetch = None if read is None else Prefetch(record, read)

    def _fresh(self, request: Request, plan: Lookup, error: RaftkvError | None) -> None:
        """Looks up a pipelined read only when its response is next, so that it holds no memory meanwhile."""
        if error is not None:
            self.fail(request, error)
        elif request.connection.is_next(request):
            self._lookup(plan, request)
        else:
            request.deferred = partial(self._lookup, plan)

    def _lookup(self, plan: Lookup, request: Request) -> None:
        record = self._consensus.machine.lookup(plan.key)
        if record is not None and is_reference(record):
            self._resolve(request, plan, record)
        elif record is not None and len(record) > LONG_BYTES:
            self.spawn(self._finish_with(request, self._lookup_in_turn(request, plan)))
        else:
            self._found(request, plan, record)

    def _resolve(self, request: Request, plan: Lookup, record: Record) -> None:
        """Responds with a cold value: from a prefetch, the cache or the store. A long one needs a task."""
        resolver = self.service.resolver
        if plan.prefetch is not None and plan.prefetch.record == record:
            read: Read | None = plan.prefetch.read
        elif (resolved := resolver.cached(record, LONG_BYTES)) is not None or not plan.needs_value:
            self._found(request, plan, resolved or record)
            return
        else:
            read = resolver.start_read(record, LONG_BYTES)
        if read is None:
            self.spawn(self._finish_with(request, self._lookup_in_turn(request, plan)))
            return

        def fetched(values: Values | Exception) -> None:
            if isinstance(values, Exception):
                self.fail(request, values)
            elif self.service.machine.lookup(plan.key) == record:
                self._found(request, plan, filled(record, values))
            else:  # The response must have the key as it is at the revision that it reports.
                self.spawn(self._finish_with(request, self._lookup_in_turn(request, plan)))

        when_read(read, fetched, request.deadline)

    def _found(self, request: Request, plan: Lookup, record: Record | None) -> None:
        try:
            response = self._encode_record(request, plan, record)
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(request, error)
        self._finish(request, response)

    def fail(self, request: Request, error: Exception) -> None:
        """Completes a request that `start` has begun, or that a connection rejects."""
        if not isinstance(error, NotLeader) or request.connection.gone:
            self._finish(request, self.refusal(request, error))
        elif (response := self._instead_of_relay(request, error)) is not None:
            self._finish(request, response)
        else:
            request.relayed = True
            if request.connection.is_next(request):
                self._start_relay(request)
            else:  # Pipelined writes are relayed one by one, so that a retry can't reorder them.
                request.deferred = self._start_relay

    def _start_relay(self, request: Request) -> None:
        if not seconds_until(request.deadline):
            detail = "earlier requests on the connection used up its timeout; nothing was written, try again"
            self.fail(request, Overloaded(detail))
            return
        self._begin_span(request)
        self.spawn(self._finish_with(request, self.relay.relay(request)))

    async def _finish_with(
        self, request: Request, work: Coroutine[Any, Any, Response | Streamed | Steps]
    ) -> None:
        try:
            response = cast(Response | Steps, await work)
        except ConnectionError:
            return  # the client is gone
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(request, error)
        self._finish(request, response)

    def _finish(self, request: Request, response: Response | Steps) -> None:
        """Never raises, since the engine may be the caller, and an exception there would stop the node."""
        try:
            if not isinstance(response, Response):  # The response takes more steps after all.
                cast(Restarting, request.connection).restart_in_task(request)
                return
            if request.touched is not None:
                request.audit_keys(response.status)
            if response.status == 429 and "Raftkv-Forwarded-By" not in request.headers:
                request.connection.throttle()  # a relaying node's connection also carries other clients
            request.response = response
            request.connection.responded(request)
        except Exception:
            log.exception("internal_error request_id=%s route=%s", request.request_id, request.endpoint.label)

    async def serve(
        self, request: Request, method: bytes | None = None, *, ops: bool = False
    ) -> Response | Streamed:
        """Returns the response to any request. If `method` is given, the HTTP request is routed first. `ops`
        means that it arrived on the probe listener. Raises ConnectionError if the client is gone."""
        if request.headers.get("Origin") in self.admission.sites.origins and not ops:
            request.add_header("Access-Control-Allow-Origin", request.headers["Origin"])
            request.add_header("Access-Control-Expose-Headers", "*")
            request.add_header("Vary", "Origin")
            if method == b"OPTIONS":
                return Response(204, fields=PREFLIGHT)
        response: Response | Streamed
        try:
            if method is not None:
                await self._route(request, method.decode(), ops=ops)
            elif request.route.access != "open":
                await self._authenticate(request)
            if not ops and request.route.access != "open":
                self._authorize(request)
            self._begin_span(request)
            response = await self._serve_or_relay(request)
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(request, error)
        self._audit(request, response.head.status if isinstance(response, Streamed) else response.status)
        if request.endpoint.render is not None and isinstance(response, Response):
            return request.endpoint.render(request, response)
        return response

    async def _serve_or_relay(self, request: Request) -> Response | Streamed:
        try:
            return await self._serve_with_leader(request)
        except NotLeader as error:
            response = self._instead_of_relay(request, error)
        return response or await self._relay(request)

    async def _serve_with_leader(self, request: Request) -> Response | Streamed:
        """Lets a request that can't be forwarded wait out an election or a handover.

        A write waits before its handler runs, which may consume the body. A read is repeated instead, because
        only its handler knows whether it needs a leader."""
        consensus, effect = self._consensus, request.route.effect
        if effect == "write" and consensus.leadership_moves:
            await consensus.wait_for_leader(deadline=request.deadline)
        while effect == "write" and self._awaits_history() and seconds_until(request.deadline):
            if consensus.leadership.leader is None:
                break
            await asyncio.sleep(HISTORY_POLL_S)
        try:
            return await request.serve()
        except NoLeader as error:
            if effect != "read" or not consensus.leadership_moves:
                raise
            no_leader = error.bare()  # Compiled code must not await while it handles an exception.
        await consensus.wait_for_leader(deadline=request.deadline)
        if self.service.leadership.leader is None:
            raise no_leader
        return await request.serve()

    async def _relay(self, request: Request) -> Response | Streamed:
        """Relays to the leader. etcd's clients expect a change of users or roles to be in effect on the
        member that acknowledged it."""
        response = await self.relay.relay(request)
        route = request.route
        if request.endpoint.render is not None and (route.access, route.effect) == ("cluster", "write"):
            with suppress(RaftkvError):  # the change is made in any case
                await self.service.read_barrier(LINEARIZABLE, deadline=request.deadline)
        return response

    async def _route(self, request: Request, method: str, *, ops: bool) -> None:
        """Finds the endpoint and the caller. Authentication errors take precedence over other errors."""
        refused = request.head.refusal
        if refused is not None and not request.headers:  # the headers were malformed, so there is no token
            raise refused
        path, query = split_target(request.target)
        request.timeout_s = parse_timeout(query, self.limits)
        request.due = min(request.due, monotonic() + request.timeout_s)
        try:
            request.endpoint, request.path_argument = self.router.find(method, path, query, ops=ops)
        except RaftkvError as error:
            refused, is_open = error.bare(), False
        else:
            self.admission.site(request.head, request.route)
            is_open = request.route.access == "open"
        if not ops and not is_open:
            await self._authenticate(request)
        if refused is not None:
            raise refused
        request.parsed = self.router.query(request.endpoint, query)
        refuse_conditions(request)
        if method in ("PUT", "POST") and not CLAIMS.isdisjoint(request.headers):
            request.body.expect(BodyClaims(method, request.headers, request.body.length))

    async def _authenticate(self, request: Request) -> None:
        connection = request.connection
        route = request.endpoint.route  # None if nothing matches the request
        is_for_monitoring = route is not None and route.is_for_monitoring
        if is_for_monitoring and (monitor := self.admission.monitor(request.head, connection.certificate)):
            request.caller = monitor
            return
        request.caller = await self.admission.identify(
            request.head, connection.certificate, deadline=request.deadline, address=connection.who
        )
        if request.caller is not connection.caller:
            connection.identified(request)

    async def execute(self, request: Request, plan: Plan) -> Response | Streamed:
        """Executes a plan, and raises its errors."""
        if isinstance(plan, Write):
            return plan.encode(request, await writes.write(request, plan.command, size_bytes=plan.size_bytes))
        if isinstance(plan, Renewal):
            writes.permit_renewal(request, (plan.lease,))
            (ttl_ms,) = await self.service.leases.renew_all((plan.lease,), deadline=request.deadline)
            return plan.encode(request, plan.lease, ttl_ms)
        if not isinstance(plan, Lookup):
            return await plan()
        if plan.operation is not None:
            request.permit(plan.operation)
        await self.service.read_barrier(plan.freshness, deadline=request.deadline)
        response = await self._lookup_in_turn(request, plan)
        return response if isinstance(response, Response) else await response()

    async def _lookup_in_turn(self, request: Request, plan: Lookup) -> Response | Steps:
        if self.service.has_long_value(plan.key):
            await request.turn()
        if not plan.needs_value:
            return self._encode_record(request, plan, self.service.machine.lookup(plan.key))
        return self._encode_record(request, plan, await self.service.lookup(plan.key, request.deadline))

    def _authorize(self, request: Request) -> None:
        """Authorizes the route and the query. `Request.permit` authorizes the operations in the body."""
        admission, route = self.admission, request.route
        key = key_of(request) if route.access in ONE_KEY and admission.guard is not None else None
        admission.admit(request.caller, route, key, request.query)
        request.touched = admission.touched(route, key, request.query)

    def _encode_record(self, request: Request, plan: Lookup, record: Record | None) -> Response | Steps:
        self.admission.recheck_token(request.caller)  # the token may have been revoked during the wait
        request.revision = self._consensus.machine.revision
        return plan.encode(request, plan.key, record)

    def _instead_of_relay(self, request: Request, error: NotLeader) -> Response | None:
        """Returns the response if the client doesn't want its request relayed."""
        routing = request.routing
        if routing == "forward":
            return None
        return self.refusal(request, error) if routing == "local" else _redirect(request.target, error)

    def refusal(self, request: Request, error: Exception) -> Response:
        """Turns an error into a response. This is the only place that does."""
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
        error.bare()  # A frame of its traceback may refer to it, and that cycle would keep the body.
        self.admission.denied(request.caller, request.what, error, request.request_id)
        leader_url = self.service.leadership.leader_url
        body = problem(error, request_id=request.request_id, leader_url=leader_url, write=write)
        close = isinstance(error, Draining)
        return Response(body.status, encode_json(body), PROBLEM, problem_headers(error), close)

    def _audit(self, request: Request, status: int) -> None:
        route = request.endpoint.route
        if route is not None and route.audited and not request.sent_on and status not in DENIED:
            self.admission.audit.done(
                request.caller.who,
                request.what,
                status=status,
                revision=self.service.machine.revision,
                request_id=request.request_id,
                target=request.audit_target or (request.path_argument or b"").decode("ascii", "replace"),
            )
        request.audit_keys(status)

    def _begin_span(self, request: Request) -> None:
        """A request that may be relayed needs its span before it ends. Others get theirs in `measure`."""
        spans = self.requests.spans
        if spans is not None:
            request.span, request.trace = spans.begin(
                request.method, request.endpoint.label, trace_context(request.headers)
            )

    def measure(self, request: Request, response: Response, now: float, *, streamed: bool = False) -> None:
        """Call this once for each request, when its response has been written."""
        endpoint, status, seconds = request.endpoint, response.status, now - request.began
        endpoint.times.add(status, seconds)
        if seconds >= self.requests.observe_s or status >= 500:
            ended = Ended(
                endpoint.method,
                endpoint.label,
                status,
                seconds,
                request.request_id,
                request.headers,
                response.body,
                streamed=streamed,
                probe=not endpoint.uses_store,
            )
            self.requests.ended(ended, request.span)
        if endpoint.uses_store and self.causes.due():
            self.causes.note(request.caller.who, request.cause)


def _redirect(target: bytes, error: NotLeader) -> Response:
    """Redirects to the leader's advertised URL, with the path and query unchanged."""
    path, query = split_target(target)
    target = path if query is None else path + b"?" + query
    body = encode_json({"leader": error.leader, "location": error.leader_url})
    return Response(307, body, JSON, (("Location", error.leader_url + target.decode()),))
