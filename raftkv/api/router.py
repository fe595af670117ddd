"""Finds the endpoint of a request, and parses its query."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from raftkv.api.request import Endpoint, Handler, OtherApi, Planned, Query
from raftkv.api.routes import KEY_TEMPLATE, METHODS, ROUTES, Route, match
from raftkv.config.limits import Limits
from raftkv.metrics import Metrics
from raftkv.wire.parsing import parse_query, query_names

UNMATCHED: Final = "unmatched"  # the route label in the metrics of requests that match no route
QUERIES_MAX: Final = 1024  # cached queries; clients repeat the same few
QUERY_BYTES_MAX: Final = 128  # longer queries are not cached


class Router:
    """`handlers` maps route names to handlers. `other` is a second API on the same port."""

    def __init__(
        self, handlers: Mapping[str, Handler], other: OtherApi | None, limits: Limits, metrics: Metrics
    ) -> None:
        self.no_query = Query({}, limits)
        self._handlers = dict(handlers)
        self._limits = limits
        self._metrics = metrics
        self._other_routes: dict[bytes, Route] = {}
        self._render = None if other is None else other.render
        for route, handler in () if other is None else other.handlers:
            self._other_routes[route.template.encode()] = route
            self._handlers[route.name] = handler
        self._endpoints: dict[tuple[str, str, str], Endpoint] = {}
        self._queries: dict[tuple[Endpoint, bytes], Query] = {}

    def find(
        self, method: str, path: bytes, query: bytes | None, *, ops: bool
    ) -> tuple[Endpoint, bytes | None]:
        """Returns the endpoint and the variable part of the path. Raises the same errors as `match`."""
        matched = match(method, path, query_names(query), ops=ops, others=self._other_routes)
        return self._endpoint(matched.route, method), matched.rest

    def by_path(self, path: str) -> Endpoint:
        """Returns the endpoint of one of the other API's methods."""
        return self._endpoint(self._other_routes[path.encode()], "POST")

    def unmatched(self, method: bytes) -> Endpoint:
        """Returns the endpoint of a request whose route is not known yet, or that matches none."""
        name = method.decode() if method.decode() in METHODS else "other"
        endpoint = self._endpoints.get((UNMATCHED, "", name))
        if endpoint is None:
            times = self._metrics.times(UNMATCHED, name)
            endpoint = self._endpoints[UNMATCHED, "", name] = Endpoint(name, UNMATCHED, "write", times)
        return endpoint

    def planned(self) -> dict[tuple[bytes, bytes | None], Endpoint]:
        """Returns our API's endpoints that `Pipeline.start` can run, by method and path. The path is None
        for `/v1/kv/{key}`."""
        return {
            (method.encode(), None if route.template == KEY_TEMPLATE else route.template.encode()): (
                self._endpoint(route, method)
            )
            for route in ROUTES
            if isinstance(self._handlers[route.name], Planned)
            for method in _methods(route)
        }

    def query(self, endpoint: Endpoint, raw: bytes | None) -> Query:
        """Raises BadRequest or KeyTooLarge."""
        if not raw:
            return self.no_query
        parsed = self._queries.get((endpoint, raw))
        if parsed is None:
            assert endpoint.route is not None
            parsed = Query(parse_query(raw, endpoint.route.by_name, self._limits), self._limits)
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
            endpoint = self._endpoints[name] = Endpoint(
                method,
                route.template,
                route.effect,
                self._metrics.times(route.template, method),
                uses_store=route.effect != "node",
                route=route,
                handler=handler,
                decode=handler.decode if isinstance(handler, Planned) else None,
                render=self._render if route.template.encode() in self._other_routes else None,
            )
        return endpoint


def _methods(route: Route) -> Iterable[str]:
    return ("GET", "HEAD") if route.method == "GET" else (route.method,)
