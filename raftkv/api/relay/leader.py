"""Sends one request to the current leader, and reports truthfully whether it may have arrived."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Final, TypeVar

from raftkv.api.relay import tunnel
from raftkv.api.relay.exchange import Body, Exchange, Reply, Way
from raftkv.api.request import Request
from raftkv.api.telemetry.trace import trace_context
from raftkv.errors import NoLeader
from raftkv.levels import WITH_TUNNEL
from raftkv.net.tls.credentials import Credentials
from raftkv.service.kv_service import KVService
from raftkv.wire.parsing import origin_form

if TYPE_CHECKING:
    from raftkv.api.relay.session import Session

T = TypeVar("T")

CHECK_S: Final = 0.05  # between two checks of whether to keep waiting
HEADERS_PASSED: Final = (
    "Accept",
    "Content-Encoding",
    "Content-Type",
    "Idempotency-Key",
    "If-Match",
    "If-None-Match",
)

GiveUp = Callable[[], str | None]  # returns why to stop waiting, or None to go on


class NoResponse(Exception):
    """No complete response arrived. `Exchange.is_sent` says whether the request may have been applied."""


class Leader:
    """The way to whichever member leads at the moment.

    `credentials` verify an older leader's https URL. The default is the system's CAs.
    """

    def __init__(self, service: KVService, credentials: Credentials | None) -> None:
        self.sent: Counter[str] = Counter()  # requests since the start, by method
        self._service = service
        self._credentials = credentials
        # Both stay None unless a request goes to a leader that is too old for tunnels.
        self._loading: asyncio.Future[ModuleType] | None = None
        self._session: Session | None = None

    def exchange(
        self, method: str, target: str, headers: Mapping[str, str], body: Body, *, repeatable: bool = False
    ) -> Exchange:
        """Prepares a request, which is `repeatable` if sending it twice does no harm. Raises NoLeader."""
        leadership = self._service.leadership
        if leadership.leader is None or leadership.leader_url is None:
            raise unreachable()
        way: Way = "tunnel"
        if leadership.level < WITH_TUNNEL:
            # An idle connection may be about to close, which would leave the outcome of a request unknown.
            way = "pooled" if repeatable else "fresh"
        # The mark keeps the receiver from relaying the request again.
        headers = {**headers, "Raftkv-Forwarded-By": self._service.name}
        return Exchange(
            way=way,
            leader=leadership.leader,
            origin=leadership.leader_url,
            method=method,
            target=target,
            headers=headers,
            body=body,
        )

    def exchange_for(self, request: Request, body: Body, *, repeatable: bool = False) -> Exchange:
        """Prepares a client's request, and leaves its audit to the leader. Raises NoLeader."""
        headers = {name: request.headers[name] for name in HEADERS_PASSED if name in request.headers}
        if (trace := request.trace or trace_context(request.headers)) is not None:
            headers["Traceparent"] = trace.traceparent
            if trace.state:
                headers["Tracestate"] = trace.state
        # A response to HEAD has a length but no body, so send GET. The client's connection drops the body.
        method = "GET" if request.method == "HEAD" else request.method
        target = origin_form(request.target)
        request.mark_relayed()
        return self.exchange(method, target, headers | identity_of(request), body, repeatable=repeatable)

    async def send(self, exchange: Exchange, give_up: GiveUp) -> Reply:
        """Sends the request once. Raises NoResponse."""
        self.sent[exchange.method] += 1
        return await wait_unless(give_up, self._send(exchange))

    def reason_if_replaced(self, exchange: Exchange) -> str | None:
        """A `GiveUp`. A paused leader never responds, so a request stops waiting once there is another."""
        return None if self._service.leadership.leader in (None, exchange.leader) else "the leader changed"

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def _send(self, exchange: Exchange) -> Reply:
        if exchange.way == "tunnel":
            return await tunnel.send(exchange, self._service.consensus.open_tunnel)
        if self._loading is None:  # in a thread, since aiohttp takes a quarter of a second to load
            loop = asyncio.get_running_loop()
            self._loading = loop.run_in_executor(None, import_module, "raftkv.api.relay.session")
        module = await asyncio.shield(self._loading)  # Other requests may wait for it too.
        if self._session is None:
            self._session = module.Session(self._credentials)
        return await self._session.send(exchange)


async def wait_unless(give_up: GiveUp, work: Awaitable[T]) -> T:
    """Awaits `work`. Raises NoResponse if it fails with an OSError, or once `give_up` names a reason."""
    loop = asyncio.get_running_loop()
    reason: str | None = None
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal reason, timer
        if reason := give_up():
            scope.reschedule(0)  # A deadline in the past cancels `work`.
        else:
            timer = loop.call_later(CHECK_S, check)

    timer = loop.call_later(CHECK_S, check)
    try:
        async with asyncio.timeout(None) as scope:
            return await work
    except OSError as error:  # TimeoutError is one.
        raise NoResponse(reason or str(error) or "no connection in time") from error
    finally:
        timer.cancel()


def identity_of(request: Request) -> dict[str, str]:
    """Returns the request's id, and its token or a note about its certificate, which the leader checks."""
    headers = {"Request-Id": request.request_id}
    credentials = request.admission.credentials(request.head, request.connection.certificate)
    return headers if credentials is None else {**headers, "Authorization": credentials}


def unreachable(cause: str | None = None) -> NoLeader:
    reason = f" ({cause})" if cause else ""
    return NoLeader(f"the leader could not be reached{reason}; nothing was written, try again shortly")
