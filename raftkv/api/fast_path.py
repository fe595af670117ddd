"""Runs the steps of the pipeline through callbacks, because a task costs more than a small write.

This is for a request that has arrived completely, and has nothing to wait for but consensus. Each kind of
plan has a chain of callbacks:

    Write     _write         ->  _written                                         ->  _finish
    Renewal   _renew         ->  _renewed                                         ->  _finish
    Lookup    _read_barrier  ->  _fresh  ->  _lookup  ->  (_resolve)  ->  _found  ->  _finish

The Raft engine makes most of these calls, and an exception there would stop the node. So a step turns its
errors into a response. If a request has to wait for something else after all, such as a long value or the
relay, a task completes it.

A value is *cold* if it is in the external store, and its record holds only a reference. A request is *next*
once all earlier responses on its connection have been written.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, Protocol, cast

from raftkv.api import costs, write_access, writes
from raftkv.api.admission import Admission
from raftkv.api.at_leader import awaits_history, instead_of_relay, serve_or_relay
from raftkv.api.authorization import audit_keys, authorize_route, permit
from raftkv.api.relay.relay import Relay
from raftkv.api.request import Lookup, Plan, Prefetch, Renewal, Request, Steps, Streamed, Write
from raftkv.api.steps import begin_span, encode_record, error_response, lookup_in_turn
from raftkv.api.telemetry.request_log import RequestLog
from raftkv.errors import NoLeader, NotLeader, Overloaded, RaftkvError
from raftkv.kv.operations import Put
from raftkv.kv.record import Record, is_reference
from raftkv.model import Applied
from raftkv.service.kv_service import LONG_BYTES, KVService
from raftkv.system.clock import seconds_until
from raftkv.values.cache import Read, Values, when_read
from raftkv.values.resolver import filled, has_cold_value
from raftkv.wire.responses import Response

log = logging.getLogger("raftkv.http")

PREFETCHES_MAX: Final = 4  # With more waiting reads, a second lookup would cost more time than it saves.

_Work = Coroutine[Any, Any, Response | Streamed | Steps]
Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class Restarting(Protocol):
    """A connection that starts reads without a task, although their response may have to be streamed."""

    def restart_in_task(self, request: Request) -> None:
        """Serves the request, which is next in line, again from the beginning."""
        ...


class FastPath:
    """Executes plans without a task.

    It holds no state of its own: the callbacks carry the request and its plan. They all run on the event
    loop, so no entry is applied in the middle of a lookup.
    """

    def __init__(
        self, service: KVService, admission: Admission, relay: Relay, requests: RequestLog, spawn: Spawn
    ) -> None:
        self._service = service
        self._consensus = service.consensus  # for its machine, without the cost of a property
        self._admission = admission
        self._relay = relay
        self._requests = requests
        self._spawn = spawn

    def start(self, request: Request) -> bool:
        """Starts a request whose endpoint, query and whole body are known. The connection's `responded` is
        called with the response, possibly before this returns.

        Returns False, having done nothing, if the request needs `Pipeline.serve`. That includes a request
        that can't be authenticated or decoded, so that there is one order in which errors are reported.
        """
        admission = self._admission
        guarded = admission.guard is not None
        try:
            if guarded:
                request.caller = admission.known_caller(request.head, request.connection.certificate)
            plan = request.endpoint.decode(request)  # type: ignore[misc]  # only such endpoints come here
            if not self._can_start(request, plan):
                return False
        except Exception:  # noqa: BLE001  # `Pipeline.serve` hits the same error, and reports it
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
            return is_short and not awaits_history(consensus)
        if type(plan) is Lookup:
            revision = plan.freshness.min_revision  # It may have to wait until this is applied here.
            return revision is None or revision <= self._service.machine.revision
        return type(plan) is Renewal and self._service.leases.are_logged and not consensus.leadership_moves

    def _count_and_authorize(self, request: Request, plan: Plan) -> None:
        if request.caller is not request.connection.caller:
            request.connection.identified(request)
        self._admission.check_rate(request.caller)
        authorize_route(request)
        if type(plan) is Lookup and plan.operation is not None:
            permit(request, plan.operation)

    def _write(self, request: Request, plan: Write, *, is_checked: bool) -> None:
        self._service.writes.write_soon(
            (writes.prepare(request, plan.command, request.head.idempotency_key, is_checked=is_checked),),
            partial(self._written, request, plan),
            deadline=request.base_deadline,
            size_bytes=plan.size_bytes,
            owner=request.caller.id,
            forward=request.may_forward,
        )

    def _written(self, request: Request, plan: Write, outcome: Sequence[Applied] | RaftkvError) -> None:
        if isinstance(outcome, RaftkvError):
            self.fail(request, outcome)
            return
        applied = outcome[0]  # of the request's only command
        # A result may refer to a value that is only in the store. That is fetched, and this step runs again.
        # Most clusters have no objects there, which is cheaper to check than the result.
        if self._consensus.machine.objects.count and has_cold_value(applied.result):
            self._service.resolver.committed_soon(
                applied, partial(self._written, request, plan), request.deadline
            )
            return
        try:
            response = plan.encode(request, writes.result_of(request, applied))
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = error_response(request, error)
        self._finish(request, response)

    def _renew(self, request: Request, plan: Renewal) -> None:
        write_access.permit_renewal(request, (plan.lease,))
        self._service.leases.renew_soon(
            plan.lease, partial(self._renewed, request, plan), deadline=request.base_deadline
        )

    def _renewed(self, request: Request, plan: Renewal, outcome: int | RaftkvError) -> None:
        if isinstance(outcome, NoLeader) and self._consensus.leadership_moves:  # Repeating it is safe.
            self._continue_in_task(request, serve_or_relay(request, self._relay))
            return
        if isinstance(outcome, RaftkvError):
            self.fail(request, outcome)
            return
        try:
            response = plan.encode(request, plan.lease, outcome)
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = error_response(request, error)
        self._finish(request, response)

    def _read_barrier(self, request: Request, plan: Lookup) -> None:
        reads = self._service.reads
        others = reads.in_flight
        reads.read_barrier_soon(
            plan.freshness, partial(self._fresh, request, plan), deadline=request.base_deadline
        )
        if not self._consensus.machine.objects.count:  # No value is cold.
            return
        is_waiting = reads.in_flight > others  # or else the barrier has passed at once
        if is_waiting and others < PREFETCHES_MAX:
            self._prefetch(request, plan)

    def _prefetch(self, request: Request, plan: Lookup) -> None:
        """Reads a cold value while the request waits for its barrier. The key will rarely change."""
        record = self._service.machine.lookup(plan.key)
        if record is not None and plan.needs_value and request.connection.is_next(request):
            read = self._service.resolver.start_read(record, LONG_BYTES)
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
        """`request` comes last, so that `Request.deferred` need not refer back to its own request."""
        record = self._consensus.machine.lookup(plan.key)
        if record is not None and is_reference(record):
            self._resolve(request, plan, record)
        elif record is not None and len(record) > LONG_BYTES:
            self._continue_in_task(request, lookup_in_turn(request, plan))
        else:
            self._found(request, plan, record)

    def _resolve(self, request: Request, plan: Lookup, record: Record) -> None:
        """Responds with a cold value: from a prefetch, the cache or the store. A long one needs a task."""
        resolver = self._service.resolver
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
            self._continue_in_task(request, lookup_in_turn(request, plan))
            return

        def fetched(values: Values | Exception) -> None:
            if isinstance(values, Exception):
                self.fail(request, values)
            elif self._service.machine.lookup(plan.key) == record:
                self._found(request, plan, filled(record, values))
            else:  # The response must have the key as it is at the revision that it reports.
                self._continue_in_task(request, lookup_in_turn(request, plan))

        when_read(read, fetched, request.deadline)

    def _found(self, request: Request, plan: Lookup, record: Record | None) -> None:
        try:
            response = encode_record(request, plan, record)
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
            response = error_response(request, error)
        self._finish(request, response)

    def fail(self, request: Request, error: Exception) -> None:
        """Completes a request that `start` has begun, or that a connection rejects."""
        if not isinstance(error, NotLeader) or request.connection.gone:
            self._finish(request, error_response(request, error))
            return
        response = instead_of_relay(request, error)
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
            detail = "earlier requests on the connection used up its timeout; nothing was written, try again"
            self.fail(request, Overloaded(detail))
            return
        begin_span(request, self._requests.spans)
        self._continue_in_task(request, self._relay.relay(request))

    def _continue_in_task(self, request: Request, work: _Work) -> None:
        self._spawn(self._finish_with(request, work))

    async def _finish_with(self, request: Request, work: _Work) -> None:
        try:
            response = cast(Response | Steps, await work)
        except ConnectionError:
            return  # the client is gone
        except Exception as error:  # noqa: BLE001  # the edge, as in `start`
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
