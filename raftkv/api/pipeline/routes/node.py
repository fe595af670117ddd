"""The routes of probes, metrics and web pages, which every node serves by itself. PURE (no I/O)."""

from __future__ import annotations

from raftkv.api.pipeline import parameters as query
from raftkv.api.pipeline.routes.route import Route, node_route

ROUTES: tuple[Route, ...] = (
    node_route(
        "livez",
        "GET /livez",
        "Liveness probe: check that the process is running, regardless of quorum",
        {200: "The process is alive."},
        access="open",
        parameters=(query.VERBOSE, query.EXCLUDE),
    ),
    node_route(
        "readyz",
        "GET /readyz",
        "Readiness probe: check that the node can serve a linearizable read",
        {200: "The node is ready."},
        access="open",
        parameters=(query.VERBOSE, query.TIMEOUT, query.EXCLUDE),
        problems=("no_leader", "not_ready", "too_stale", "draining"),
    ),
    node_route(
        "startupz",
        "GET /startupz",
        "Startup probe: check that the node has recovered its data and joined the cluster",
        {200: "The node has started."},
        access="open",
        parameters=(query.VERBOSE,),
        problems=("not_ready",),
    ),
    node_route(
        "metrics",
        "GET /metrics",
        "Get metrics in the Prometheus text format",
        {200: "The metrics. Labels contain route templates, never full keys."},
        access="token",
        produces=("text/plain",),
    ),
    node_route(
        "openapi",
        "GET /openapi.json",
        "Get the OpenAPI 3.1 description of this API",
        {200: "The OpenAPI document."},
        access="token",
    ),
    node_route(
        "docs",
        "GET /docs",
        "Open the interactive API reference",
        {200: "An HTML page that loads no external resources."},
        access="token",
        produces=("text/html",),
    ),
    node_route(
        "console",
        "GET /",
        "Open the web console",
        {
            200: "An HTML page, which prompts for a token if authentication is enabled.",
            304: "The page has not changed.",
        },
        access="open",
        headers=("If-None-Match",),
        produces=("text/html",),
    ),
    node_route(
        "console_file",
        "GET /console/{name}",
        "Get a static file of the web console",
        {200: "The file.", 304: "The file has not changed."},
        access="open",
        headers=("If-None-Match",),
        produces=("text/css", "text/html", "text/javascript", "image/svg+xml"),
    ),
)
