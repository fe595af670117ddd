"""Finds the endpoint of a request, and parses its query.

Paths are compared as raw bytes. Everything after `/v1/kv/` is a key. Every other route is a fixed path, or
has parameters in braces. `/v1/kv?key=` is equivalent to `/v1/kv/{key}`, for clients behind proxies that
rewrite paths.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from raftkv.api.pipeline.request import Endpoint, Handler, Planned, Query, Request
from raftkv.api.pipeline.routes import ADMINISTRATION, BY_QUERY, KEY_TEMPLATE, ROUTES, STORE_TEMPLATE, Route
from raftkv.api.wire.headers import Routing
from raftkv.api.wire.http2.grpc_calls import Grpc
from raftkv.api.wire.parsing import UnknownParameter, parameter_name, parse_query, query_names, quoted
from raftkv.api.wire.problems import MethodNotAllowed, NoSuchRoute, NotImplementedHere
from raftkv.api.wire.responses import JSON, Response
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from raftkv.metrics import Derive, Metrics

UNMATCHED: Final = "unmatched"  # the route label in the metrics of requests that match no route
QUERIES_MAX: Final = 1024  # cached queries; clients repeat the same few
QUERY_BYTES_MAX: Final = 128  # longer queries are not cached

# All known methods. Others get 501, not 405 (RFC 9110 §9.1).
METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS", "TRACE", "CONNECT")
KEY_PREFIX: Final = b"/v1/kv/"
_LOCK_TEMPLATES: Final = ("/v1/locks/{name}", "/v1/elections/{name}")
OPS_ROUTES: Final = frozenset({"livez", "readyz", "startupz", "metrics"})
PROBE_PATHS: Final = frozenset({b"/livez", b"/readyz", b"/startupz", b"/health"})


@dataclass(frozen=True, slots=True)
class OtherApi:
    """A second API on the same port, which in practice is the etcd API. `render` converts a response, which
    may be an error, to the form that its clients expect."""

    handlers: Sequence[tuple[Route, Handler]]
    render: Callable[[Request, Response], Response]
    grpc: Callable[[Any], Grpc]  # builds its gRPC handlers, given the `http.app.ApiServer`
    derive_metrics: Derive | None = None  # computes that API's metrics from ours


class Router:
    """Knows the endpoints of both APIs. `handlers` maps the names of the native routes to their handlers.

    `routing` is what a follower does by default with a request for the leader. It applies only to the native
    API, since the other API's clients can't follow a redirect.

    Endpoints and parsed queries are cached on first use.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        other: OtherApi | None,
        limits: Limits,
        metrics: Metrics,
        *,
        routing: Routing,
    ) -> None:
        self._routing = routing
        self.no_query = Query({}, limits)
        self._handlers = dict(handlers)
        self._limits = limits
        self._metrics = metrics
        self._other_routes: dict[bytes, Route] = {}
        self._render = None if other is None else other.render
        if other is not None:
            for route, handler in other.handlers:
                self._other_routes[route.template.encode()] = route
                self._handlers[route.name] = handler
        self._endpoints: dict[tuple[str, str, str], Endpoint] = {}  # keyed by template, route name and method
        self._unmatched: dict[str, Endpoint] = {}  # keyed by method
        self._queries: dict[tuple[Endpoint, bytes], Query] = {}  # a cache, which is emptied when it is full

    def find(
        self, method: str, path: bytes, query: bytes | None, *, ops: bool
    ) -> tuple[Endpoint, bytes | None]:
        """Returns the endpoint and the variable part of the path. Raises the same errors as `match`."""
        route, argument = match(method, path, query_names(query), ops=ops, others=self._other_routes)
        return self._endpoint(route, method), argument

    def by_path(self, path: str) -> Endpoint:
        """Returns the endpoint of one of the other API's methods."""
        return self._endpoint(self._other_routes[path.encode()], "POST")

    def unmatched(self, method: bytes) -> Endpoint:
        """Returns the endpoint of a request whose route is not known yet, or that matches none."""
        name = method.decode() if method.decode() in METHODS else "other"  # bounds the labels of metrics
        endpoint = self._unmatched.get(name)
        if endpoint is None:
            times = self._metrics.times(UNMATCHED, name)
            endpoint = self._unmatched[name] = Endpoint(name, label=UNMATCHED, effect="write", times=times)
        return endpoint

    def planned(self) -> dict[tuple[bytes, bytes | None], Endpoint]:
        """Returns our API's endpoints that can take the fast path, by method and path. The path is None for
        `/v1/kv/{key}`."""
        endpoints: dict[tuple[bytes, bytes | None], Endpoint] = {}
        for route in ROUTES:
            if isinstance(self._handlers[route.name], Planned):
                path = None if route.template == KEY_TEMPLATE else route.template.encode()
                for method in _allow((route.method,)):
                    endpoints[method.encode(), path] = self._endpoint(route, method)
        return endpoints

    def query(self, endpoint: Endpoint, raw: bytes | None) -> Query:
        """Parses a query, or finds it in the cache. Raises BadRequest or KeyTooLarge."""
        if not raw:
            return self.no_query
        parsed = self._queries.get((endpoint, raw))
        if parsed is None:
            assert endpoint.route is not None
            allowed = endpoint.route.by_name
            # Like etcd itself, the endpoints of its API ignore unknown parameters.
            known = raw if endpoint.is_native else _keep_parameters(allowed, raw)
            try:
                parsed = Query(parse_query(known, allowed, self._limits), self._limits)
            except UnknownParameter as error:
                raise BadRequest(f"{error}{_instead_of_parameter(endpoint.route, error.name)}") from None
            if len(raw) <= QUERY_BYTES_MAX:
                if len(self._queries) >= QUERIES_MAX:
                    self._queries.clear()
                self._queries[endpoint, raw] = parsed
        return parsed

    def _endpoint(self, route: Route, method: str) -> Endpoint:
        name = route.template, route.name, method
        endpoint = self._endpoints.get(name)
        if endpoint is None:
            handler = self._handlers[route.name]
            is_native = route.template.encode() not in self._other_routes
            endpoint = self._endpoints[name] = Endpoint(
                method,
                label=route.template,
                effect=route.effect,
                times=self._metrics.times(route.template, method),
                uses_store=route.effect != "node",
                routing=self._routing if is_native else "forward",
                is_administrative=route.access in ADMINISTRATION,
                route=route,
                handler=handler,
                decode=handler.decode if isinstance(handler, Planned) else None,
                render=None if is_native else self._render,
            )
        return endpoint


def _pattern(template: str) -> re.Pattern[bytes]:
    """Returns a pattern in which each `{name}` of the template captures one segment of a path. A lock's
    name is the rest of the path, because proxies such as nginx decode the %2F in it."""
    variable = b"(.+)" if template in _LOCK_TEMPLATES else b"([^/]+)"
    fixed_parts = re.split(r"\{[a-z]+\}", template)
    return re.compile(variable.join(re.escape(part).encode() for part in fixed_parts))


BY_TEMPLATE: dict[str, dict[str, Route]] = {}  # keyed by template, and then by method
for _route in ROUTES:
    BY_TEMPLATE.setdefault(_route.template, {})[_route.method] = _route

_FIXED_PATHS = {template.encode(): template for template in BY_TEMPLATE if "{" not in template}
_PATH_PATTERNS = {
    template: _pattern(template) for template in BY_TEMPLATE if "{" in template and template != KEY_TEMPLATE
}


class Match(NamedTuple):
    """`argument` is the variable part of the path, still percent-encoded: a key or an id. Two such parts are
    joined by a slash, which neither can contain. It is None for a fixed path."""

    route: Route
    argument: bytes | None


def match(
    method: str,
    path: bytes,
    names: list[bytes],
    *,
    ops: bool = False,
    others: Mapping[bytes, Route] = MappingProxyType({}),
) -> Match:
    """Finds the route of a request. `names` are its query parameters. `ops` restricts the search to the
    routes of the listener for probes and metrics. `others` maps paths to the routes of another API.

    Raises NoSuchRoute, MethodNotAllowed, NotImplementedHere or BadRequest."""
    if path.startswith(KEY_PREFIX) and not ops:
        return Match(_choose(method, BY_TEMPLATE[KEY_TEMPLATE], KEY_TEMPLATE), path[len(KEY_PREFIX) :])
    if path == b"/" and (method == "OPTIONS" or ops):  # what load balancers check unless they are told a path
        path = b"/readyz"
    if method == "OPTIONS" and path in PROBE_PATHS:  # HAProxy's method unless it is told another
        method = "GET"
    other = others.get(path)
    if other is not None and (not ops or _is_probe(other)):
        if method == "GET" and other.method == "POST":  # This is how a WebSocket begins.
            raise MethodNotAllowed(
                f"{other.template} does not take GET, because unlike etcd, raftkv does not support "
                "WebSocket on this route; allowed: POST",
                allow=("POST",),
            )
        return Match(_choose(method, {other.method: other}, other.template), None)
    template = _FIXED_PATHS.get(path)
    if template is not None:
        if template == STORE_TEMPLATE and not ops:
            return Match(_choose_by_query(method, names), None)
        route = _choose(method, BY_TEMPLATE[template], template)
        if not ops or route.name in OPS_ROUTES:
            return Match(route, None)
    if not ops:
        for template, pattern in _PATH_PATTERNS.items():
            if found := pattern.fullmatch(path):
                is_in_query = template in _LOCK_TEMPLATES and _names_key(names)
                argument = None if is_in_query else b"/".join(found.groups())
                return Match(_choose(method, BY_TEMPLATE[template], template), argument)
    raise NoSuchRoute(f"no route matches {quoted(path)}; {_instead_of_path(path, ops=ops)}")


def _instead_of_path(path: bytes, *, ops: bool) -> str:
    """Says where to go from a path that no route matches."""
    overview = "keys are at /v1/kv/KEY, and /openapi.json and /docs list the other routes"
    if ops:
        return f"this port serves only probes, such as /readyz, and /metrics. On the --api port, {overview}"
    name = path.lower().strip(b"/").removeprefix(b"v1/")
    if name in (b"ui", b"console", b"dashboard", b"index.html"):
        return "the console is at /"
    if name in (b"healthz", b"health", b"ready", b"ping"):
        return "/readyz checks that the node serves requests, and /livez that it is running"
    nearest = _FIXED_PATHS.get(b"/" + name) or _FIXED_PATHS.get(b"/v1/" + name)
    return f"did you mean {nearest}? /openapi.json and /docs list all routes" if nearest else overview


def _instead_of_parameter(route: Route, name: str) -> str:
    """Returns a sentence to follow the error for an unknown query parameter, or "" if there is no advice."""
    if route.body == JSON:
        return f". Other arguments belong in a JSON body, with Content-Type: {JSON}"
    if route.template in (KEY_TEMPLATE, STORE_TEMPLATE) and name in (
        "prefix",
        "recurse",
        "recursive",
        "keys",
    ):
        if route.method == "GET":
            return ". To list keys, use GET /v1/kv?prefix=PREFIX"
        if route.method == "DELETE":
            return ". To delete all keys with a prefix, use DELETE /v1/kv?prefix=PREFIX"
    return ""


def _is_probe(route: Route) -> bool:
    return route.method == "GET" and route.access == "open"


def _keep_parameters(names: Collection[str], query: bytes) -> bytes:
    return b"&".join(pair for pair in query.split(b"&") if parameter_name(pair).decode("latin-1") in names)


def _choose(method: str, routes: Mapping[str, Route], template: str) -> Route:
    route = routes.get("GET" if method == "HEAD" else method)
    if route is not None:
        return route
    allow = _allow(routes)
    if method not in METHODS:
        raise NotImplementedHere(f"method {quoted(method)} is not implemented; allowed: {', '.join(allow)}")
    raise MethodNotAllowed(f"{template} does not take {method}; allowed: {', '.join(allow)}", allow=allow)


def _names_key(names: list[bytes]) -> bool:
    return b"key" in names or b"key_base64" in names


def _choose_by_query(method: str, names: list[bytes]) -> Route:
    """Chooses a route of `/v1/kv`, which addresses one key if the query names it, and otherwise a range."""
    if _names_key(names):
        return _choose(method, BY_QUERY, STORE_TEMPLATE)
    routes = BY_TEMPLATE[STORE_TEMPLATE]
    if method in ("PUT", "POST"):
        raise BadRequest(f"{method} needs a key; use /v1/kv/KEY or /v1/kv?key=KEY")
    return _choose(method, {**BY_QUERY, **routes}, STORE_TEMPLATE)


def _allow(methods: Collection[str]) -> tuple[str, ...]:
    """Returns the methods for an Allow header. Whatever takes GET also takes HEAD."""
    allowed = {*methods, "HEAD"} if "GET" in methods else methods
    return tuple(sorted(allowed))
