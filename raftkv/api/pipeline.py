"""The one path that every request takes, whatever its protocol.

    authenticate   finds the caller, and counts the request against its rate limit      `admission.py`
    decode         the protocol turns the request into a plan: `Write` or `Lookup`      `request.py`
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
(`forwarding/`), redirected or rejected, as its Raftkv-Route says.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Final, cast

from raftkv.api import writes
from raftkv.api.admission import Admission
from raftkv.api.forwarding.forwarder import Forwarder
from raftkv.api.request import Call, Lookup, Plan, Streamed, Write, key_of, refuse_conditions
from raftkv.api.router import Router
from raftkv.api.scheduler import Turns
from raftkv.api.telemetry.causes import Causes
from raftkv.api.telemetry.request_log import Ended, RequestLog
from raftkv.api.telemetry.trace import trace_context
from raftkv.config.limits import Limits
from raftkv.errors import Draining, InternalError, InternalErrorOnWrite, NotLeader, Overloaded, RaftkvError
from raftkv.kv.record import Record
from raftkv.model import Applied
from raftkv.net.tls.credentials import Credentials
from raftkv.service.kv_service import LONG_BYTES, KVService
from raftkv.service.reads import LINEARIZABLE
from raftkv.wire.origins import PREFLIGHT
from raftkv.wire.parsing import split_target, timeout_of
from raftkv.wire.problems import PROBLEM, problem, problem_headers
from raftkv.wire.responses import JSON, Answer, encode_json

log = logging.getLogger("raftkv.http")

ONE_KEY: Final = frozenset({"read_key", "write_key", "read_lock"})  # values of `Route.access`
DENIED: Final = frozenset({401, 403, 429})  # these statuses have an audit event of their own

Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class Pipeline:
    """`route` is how a follower handles a write by default. `spawn` runs a coroutine in a task that ends with
    the server. `credentials` are used to relay requests to the leader."""

    def __init__(
        self,
        service: KVService,
        admission: Admission,
        router: Router,
        *,
        limits: Limits,
        route: str,
        turns: Turns,
        requests: RequestLog,
        spawn: Spawn,
        credentials: Credentials | None,
    ) -> None:
        self.service = service
        self.admission = admission
        self.router = router
        self.limits = limits
        self.route = route
        self.turns = turns
        self.requests = requests
        self.spawn = spawn
        self.causes = Causes()
        self.forwarder = Forwarder(service, limits, credentials)
        self._guard_forwarded_writes()

    def _guard_forwarded_writes(self) -> None:
        self.service.writes.forwarded_check = partial(writes.forwarded_check, self.service, self.admission)

    # --- through callbacks -------------------------------------------------------------------------

    def start(self, call: Call) -> bool:
        """Starts a request whose endpoint, query and whole body are known. The response goes to `call.reply`.

        Returns False, having done nothing, if the request needs `serve`. That includes a request that can't
        be authenticated or decoded, so that there is one order in which errors are reported.
        """
        admission = self.admission
        guarded = admission.guard is not None
        try:
            if guarded:
                self._recognize(call)
            plan = call.endpoint.decode(call)  # type: ignore[misc]  # only such endpoints come here
            if not self._can_start(call, plan):
                return False
        except Exception:  # noqa: BLE001  # `serve` hits the same error, and reports it
            return False
        call.plan = plan
        try:
            if guarded or admission.audit.writes:
                self._count_and_authorize(call)
            if type(plan) is Write:
                self._write(call, plan)
            else:
                self._read(call, cast(Lookup, plan))
        except Exception as error:  # noqa: BLE001  # the edge: the client gets a response in any case
            self.fail(call, error)
        return True

    def _recognize(self, call: Call) -> None:
        """Raises Unverified or Unauthenticated unless the token is known to be valid."""
        call.caller = self.admission.known_caller(call.head, call.connection.certificate)

    def _can_start(self, call: Call, plan: Plan) -> bool:
        if type(plan) is Write:
            return writes.is_short(call, plan.command)
        if type(plan) is Lookup:
            revision = plan.freshness.min_revision
            return revision is None or revision <= self.service.machine.revision
        return False

    def _count_and_authorize(self, call: Call) -> None:
        if call.caller is not call.connection.caller:
            call.connection.identified(call)
        self.admission.check_rate(call.caller)
        self._authorize(call)

    def _write(self, call: Call, plan: Write) -> None:
        command = writes.permitted(call, plan.command)
        if call.head.idempotency_key is not None:
            command = writes.under_key(call, command)
        self.service.write_soon(
            (command,),
            partial(self._written, call),
            timeout_s=call.timeout_s,
            size_bytes=plan.size_bytes,
            owner=call.caller.id,
            forward=call.may_forward,
        )

    def _written(self, call: Call, outcome: Sequence[Applied] | RaftkvError) -> None:
        if isinstance(outcome, RaftkvError):
            self.fail(call, outcome)
            return
        try:
            plan: Write = call.plan  # type: ignore[assignment]
            response = plan.encode(call, writes.result_of(call, outcome[0]))
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(call, error)
        self._finish(call, response)

    def _read(self, call: Call, plan: Lookup) -> None:
        if plan.operation is not None:
            call.permit(plan.operation)
        self._read_barrier(call, plan)

    def _read_barrier(self, call: Call, plan: Lookup) -> None:
        self.service.reach_soon(plan.freshness, partial(self._fresh, call), timeout_s=call.timeout_s)

    def _fresh(self, call: Call, error: RaftkvError | None) -> None:
        """Looks up a pipelined read only when its response is next, so that it holds no memory meanwhile."""
        if error is not None:
            self.fail(call, error)
        elif call.connection.is_next(call):
            self._look_up(call)
        else:
            call.deferred = self._look_up

    def _look_up(self, call: Call) -> None:
        plan: Lookup = call.plan  # type: ignore[assignment]
        record = self.service.machine.lookup(plan.key)
        if record is not None and len(record) > LONG_BYTES:
            self.spawn(self._finish_with(call, self._look_up_in_turn(call, plan)))
        else:
            self._found(call, record)

    def _found(self, call: Call, record: Record | None) -> None:
        try:
            response = self._encode_record(call, call.plan, record)  # type: ignore[arg-type]
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(call, error)
        self._finish(call, response)

    def fail(self, call: Call, error: Exception) -> None:
        """Completes a request that `start` has begun, or that a connection rejects."""
        if not isinstance(error, NotLeader) or call.connection.gone:
            self._finish(call, self.refusal(call, error))
        elif (response := self._instead_of_relay(call, error)) is not None:
            self._finish(call, response)
        else:
            call.relayed = True
            if call.connection.is_next(call):
                self._start_relay(call)
            else:  # Pipelined writes are relayed one by one, so that a retry can't reorder them.
                call.deferred = self._start_relay

    def _start_relay(self, call: Call) -> None:
        call.timeout_s -= monotonic() - call.began
        if call.timeout_s <= 0:
            detail = "earlier requests on the connection used up its timeout; nothing was written, try again"
            self.fail(call, Overloaded(detail))
            return
        self._begin_span(call)
        shared = call.method in ("PUT", "DELETE")
        self.spawn(self._finish_with(call, self.forwarder.relay(call, shared=shared)))

    async def _finish_with(self, call: Call, work: Coroutine[Any, Any, Answer | Streamed]) -> None:
        try:
            response = cast(Answer, await work)
        except ConnectionError:
            return  # the client is gone
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(call, error)
        self._finish(call, response)

    def _finish(self, call: Call, response: Answer) -> None:
        """Never raises, since the engine may be the caller, and an exception there would stop the node."""
        try:
            if call.touched is not None:
                call.record(response.status)
            if response.status == 429 and "Raftkv-Forwarded-By" not in call.headers:
                call.connection.throttle()  # a relaying node's connection carries other clients' requests too
            call.answer = response
            call.connection.answered(call)
        except Exception:
            log.exception("internal_error request_id=%s route=%s", call.request_id, call.endpoint.label)

    # --- in a task ---------------------------------------------------------------------------------

    async def serve(self, call: Call, method: bytes | None = None, *, ops: bool = False) -> Answer | Streamed:
        """Returns the response to any request. If `method` is given, the HTTP request is routed first. `ops`
        means that it arrived on the probe listener. Raises ConnectionError if the client is gone."""
        if call.headers.get("Origin") in self.admission.sites.origins and not ops:
            call.add_header("Access-Control-Allow-Origin", call.headers["Origin"])
            call.add_header("Access-Control-Expose-Headers", "*")
            call.add_header("Vary", "Origin")
            if method == b"OPTIONS":
                return Answer(204, fields=PREFLIGHT)
        response: Answer | Streamed
        try:
            if method is not None:
                await self._route(call, method.decode(), ops=ops)
            elif call.route.access != "open":
                await self._authenticate(call)
            if not ops and call.route.access != "open":
                self._authorize(call)
            self._begin_span(call)
            try:
                response = await call.serve()
            except NotLeader as error:
                response = self._instead_of_relay(call, error) or await self._relay(call)
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = self.refusal(call, error)
        self._audit(call, response.answer.status if isinstance(response, Streamed) else response.status)
        if call.endpoint.render is not None and isinstance(response, Answer):
            return call.endpoint.render(call, response)
        return response

    async def _relay(self, call: Call) -> Answer | Streamed:
        """Relays to the leader. etcd's clients expect a change of users or roles to be in effect on the
        member that acknowledged it."""
        response = await self.forwarder.relay(call)
        route = call.route
        if call.endpoint.render is not None and (route.access, route.effect) == ("cluster", "write"):
            with suppress(RaftkvError):  # the change is made in any case
                await self.service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
        return response

    async def _route(self, call: Call, method: str, *, ops: bool) -> None:
        """Finds the endpoint and the caller. Authentication errors take precedence over other errors."""
        refused = call.head.refusal
        if refused is not None and not call.headers:  # the headers were malformed, so there is no token
            raise refused
        path, query = split_target(call.target)
        call.timeout_s = timeout_of(query, self.limits)
        try:
            call.endpoint, call.rest = self.router.find(method, path, query, ops=ops)
        except RaftkvError:
            if not ops:
                await self._authenticate(call)
            raise
        self.admission.site(call.head, call.route)
        if not ops and call.route.access != "open":
            await self._authenticate(call)
        if refused is not None:
            raise refused
        call.parsed = self.router.query(call.endpoint, query)
        refuse_conditions(call)

    async def _authenticate(self, call: Call) -> None:
        began, connection = monotonic(), call.connection
        call.caller = await self.admission.identify(
            call.head, connection.certificate, timeout_s=call.timeout_s, address=connection.who
        )
        call.timeout_s = max(0.0, call.timeout_s - (monotonic() - began))
        if call.caller is not connection.caller:
            connection.identified(call)

    async def execute(self, call: Call, plan: Plan) -> Answer | Streamed:
        """Executes a plan, and raises its errors."""
        if isinstance(plan, Write):
            return plan.encode(call, await writes.write(call, plan.command, size_bytes=plan.size_bytes))
        if not isinstance(plan, Lookup):
            return await plan()
        if plan.operation is not None:
            call.permit(plan.operation)
        await self.service.reach(plan.freshness, timeout_s=call.timeout_s)
        return await self._look_up_in_turn(call, plan)

    async def _look_up_in_turn(self, call: Call, plan: Lookup) -> Answer:
        if self.service.has_long_value(plan.key):
            await call.turn()
        return self._encode_record(call, plan, self.service.machine.lookup(plan.key))

    # --- the steps that both share -----------------------------------------------------------------

    def _authorize(self, call: Call) -> None:
        """Authorizes the route and the query. `Call.permit` authorizes the operations in the body."""
        admission, route = self.admission, call.route
        key = key_of(call) if route.access in ONE_KEY and admission.guard is not None else None
        admission.admit(call.caller, route, key, call.query)
        call.touched = admission.touched(route, key, call.query)

    def _encode_record(self, call: Call, plan: Lookup, record: Record | None) -> Answer:
        self.admission.still(call.caller)  # the token may have been revoked during the wait
        call.revision = self.service.machine.revision
        return plan.encode(call, plan.key, record)

    def _instead_of_relay(self, call: Call, error: NotLeader) -> Answer | None:
        """Returns the response if the client doesn't want its request relayed."""
        route = call.routing
        if route == "forward":
            return None
        return self.refusal(call, error) if route == "local" else _redirect(call.target, error)

    def refusal(self, call: Call, error: Exception) -> Answer:
        """Turns an error into a response. This is the only place that does."""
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
        body = problem(error, request_id=call.request_id, leader_url=leader_url, write=write)
        close = isinstance(error, Draining)
        return Answer(body.status, encode_json(body), PROBLEM, problem_headers(error), close)

    def _audit(self, call: Call, status: int) -> None:
        route = call.endpoint.route
        if route is not None and route.audited and not call.sent_on and status not in DENIED:
            self.admission.audit.done(
                call.caller.who,
                call.what,
                status=status,
                revision=self.service.machine.revision,
                request_id=call.request_id,
                target=call.target_id or (call.rest or b"").decode("ascii", "replace"),
            )
        call.record(status)

    def _begin_span(self, call: Call) -> None:
        """A request that may be relayed needs its span before it ends. Others get theirs in `measure`."""
        spans = self.requests.spans
        if spans is not None:
            call.span, call.trace = spans.begin(call.method, call.endpoint.label, trace_context(call.headers))

    def measure(self, call: Call, response: Answer, now: float, *, streamed: bool = False) -> None:
        """Call this once for each request, when its response has been written."""
        endpoint, status, seconds = call.endpoint, response.status, now - call.began
        endpoint.times.add(status, seconds)
        if seconds >= self.requests.observe_s or status >= 500:
            ended = Ended(
                endpoint.method,
                endpoint.label,
                status,
                seconds,
                call.request_id,
                call.headers,
                response.body,
                streamed=streamed,
                probe=not endpoint.uses_store,
            )
            self.requests.ended(ended, call.span)
        if endpoint.uses_store and self.causes.due(1):
            self.causes.note(call.caller.who, call.cause)


def _redirect(target: bytes, error: NotLeader) -> Answer:
    """Redirects to the leader's advertised URL, with the path and query unchanged."""
    path, query = split_target(target)
    target = path if query is None else path + b"?" + query
    body = encode_json({"leader": error.leader, "location": error.leader_url})
    return Answer(307, body, JSON, (("Location", error.leader_url + target.decode()),))
