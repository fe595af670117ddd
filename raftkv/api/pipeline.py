"""The one path that every request takes, whatever its protocol.

    authenticate   finds the caller, and counts the request against its rate limit      `admission.py`
    decode         the protocol turns the request into a plan, such as a `Write`        `request.py`
    authorize      the route, then each operation                                       `authorization.py`
    admit          limits on what is in flight, quota, idempotency keys                 `service/`
    execute        proposes the write or forwards it, or waits for the read barrier     `service/`
    encode         the protocol turns the result into a response
    audit          records administrators' actions, denials, and which keys were used
    measure        metrics, the request log and spans, once the response is written

`Pipeline.serve` runs these steps in a task, and can serve any request. But a task costs more than a small
write, so HTTP/1.1 and gRPC first try `fast_path.py`, which runs the same steps through callbacks. That leaves
plain HTTP/2, and the requests that wait for anything but consensus: the rest of their body, the check of a
new token, their turn, or a handler with several steps.

`at_leader.py` deals with requests that only the leader can serve.
"""

from __future__ import annotations

from functools import partial

from raftkv.api import write_access, writes
from raftkv.api.admission import Admission
from raftkv.api.at_leader import serve_or_relay
from raftkv.api.authorization import audit_request, authorize_route, permit
from raftkv.api.fast_path import FastPath, Spawn
from raftkv.api.inputs import refuse_conditions
from raftkv.api.relay.relay import Relay
from raftkv.api.request import Lookup, Plan, Renewal, Request, RequestPipeline, Streamed, Write
from raftkv.api.router import Router
from raftkv.api.scheduler import Scheduler
from raftkv.api.steps import begin_span, error_response, lookup_in_turn
from raftkv.api.telemetry.causes import Causes
from raftkv.api.telemetry.request_log import Ended, RequestLog
from raftkv.config.limits import Limits
from raftkv.errors import RaftkvError
from raftkv.net.tls.credentials import Credentials
from raftkv.service.forwarded_writes import ForwardedIntake
from raftkv.service.kv_service import KVService
from raftkv.wire.content import CLAIMS, BodyClaims
from raftkv.wire.origins import PREFLIGHT
from raftkv.wire.parsing import split_target
from raftkv.wire.query import parse_timeout
from raftkv.wire.responses import Response


class Pipeline(RequestPipeline):
    """Serves the requests of both APIs. A server has one.

    `spawn` runs a coroutine in a task that ends with the server. `credentials` are used to relay requests to
    a leader of an older release.

    Its methods run on the event loop, so it needs no lock. Other requests run during each `await`, so a step
    can't rely on state that it read before one.
    """

    def __init__(
        self,
        service: KVService,
        admission: Admission,
        router: Router,
        *,
        limits: Limits,
        turns: Scheduler,
        requests: RequestLog,
        spawn: Spawn,
        credentials: Credentials | None,
    ) -> None:
        self.service = service
        self.admission = admission
        self.router = router
        self.limits = limits
        self.turns = turns
        self.requests = requests
        self.spawn = spawn
        self.causes = Causes()
        self.relay = Relay(service, limits, credentials)
        self.fast_path = FastPath(service, admission, self.relay, requests, spawn)
        authorizer = partial(write_access.forwarded_check, service, admission)
        service.consensus.on_forwarded(ForwardedIntake(service.consensus, service.writes, authorizer).accept)

    async def serve(
        self, request: Request, method: bytes | None = None, *, ops: bool = False
    ) -> Response | Streamed:
        """Returns the response to any request, also if that fails. Raises ConnectionError if the client is
        gone.

        `method` is from the request line, or None if the endpoint is known already, as with gRPC. `ops` means
        that the request came to the listener for probes and metrics, which needs no token.
        """
        if request.headers.get("Origin") in self.admission.sites.origins and not ops:
            _allow_origin(request)
            if method == b"OPTIONS":
                return Response(204, fields=PREFLIGHT)
        response: Response | Streamed
        try:
            if method is not None:
                await self._route(request, method.decode(), ops=ops)
            elif request.route.access != "open":
                await self._authenticate(request)
            if not ops and request.route.access != "open":
                authorize_route(request)
            begin_span(request, self.requests.spans)
            response = await serve_or_relay(request, self.relay)
        except ConnectionError:
            raise
        except Exception as error:  # noqa: BLE001  # the edge: the client gets a response in any case
            response = error_response(request, error)
        audit_request(request, response.head.status if isinstance(response, Streamed) else response.status)
        if request.endpoint.render is not None and isinstance(response, Response):
            return request.endpoint.render(request, response)
        return response

    async def _route(self, request: Request, method: str, *, ops: bool) -> None:
        """Finds the endpoint and the caller. An unknown route or an unacceptable header is reported only
        after the caller has been authenticated."""
        refused = request.head.refusal
        if refused is not None and not request.headers:  # the headers were malformed, so there is no token
            raise refused
        path, query = split_target(request.target)
        request.start_timeout(parse_timeout(query, self.limits))
        try:
            request.endpoint, request.path_argument = self.router.find(method, path, query, ops=ops)
        except RaftkvError as error:
            refused, is_open = error.bare(), False
        else:
            self.admission.check_site(request.head, request.route)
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
        if route is not None and route.is_for_monitoring:
            monitor = self.admission.identify_monitor(request.head, connection.certificate)
            if monitor is not None:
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
            write_access.permit_renewal(request, (plan.lease,))
            (ttl_ms,) = await self.service.leases.renew_all((plan.lease,), deadline=request.deadline)
            return plan.encode(request, plan.lease, ttl_ms)
        if not isinstance(plan, Lookup):
            return await plan()
        if plan.operation is not None:
            permit(request, plan.operation)
        await self.service.read_barrier(plan.freshness, deadline=request.deadline)
        response = await lookup_in_turn(request, plan)
        return response if isinstance(response, Response) else await response()

    def measure(self, request: Request, response: Response, now: float, *, streamed: bool = False) -> None:
        """Call this once for each request, when its response has been written."""
        endpoint, status = request.endpoint, response.status
        seconds = now - request.arrived_at - request.excluded_s
        endpoint.times.add(status, seconds)
        if seconds >= self.requests.observe_s or status >= 500:
            ended = Ended(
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
        if endpoint.uses_store and self.causes.count_request():
            self.causes.sample(request.caller.who, _key_or_prefix(request))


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
