"""The routes of probes, metrics and web pages, which every node serves by itself. PURE."""

from __future__ import annotations

from raftkv.api import parameters as query
from raftkv.api.routes.route import Route, node_route

ROUTES: tuple[Route, ...] = (
    node_route(
        "livez",
        "GET /livez",
        "Check that the process is alive; never depends on a quorum",
        {200: "The process is alive."},
        access="open",
        parameters=(query.VERBOSE, query.EXCLUDE),
    ),
    node_route(
        "readyz",
        "GET /readyz",
        "Check that a linearizable read succeeds on this node",
        {200: "The node is ready."},
        access="open",
        parameters=(query.VERBOSE, query.TIMEOUT, query.EXCLUDE),
        problems=("no_leader", "not_ready", "too_stale", "draining"),
    ),
    node_route(
        "startupz",
        "GET /startupz",
        "Check that the node has recovered and joined its cluster",
        {200: "The node has started."},
        access="open",
        parameters=(query.VERBOSE,),
        problems=("not_ready",),
    ),
    node_route(
        "metrics",
        "GET /metrics",
        "Get the metrics as Prometheus text",
        {200: "Labels contain route templates, never full keys."},
        access="token",
        produces=("text/plain",),
    ),
    node_route(
        "openapi", "GET /openapi.json", "The OpenAPI 3.1 document", {200: "This document."}, access="token"
    ),
    node_route(
        "docs",
        "GET /docs",
        "An interactive page for the API",
        {200: "No external resources."},
        access="token",
        produces=("text/html",),
    ),
    node_route(
        "console",
        "GET /",
        "The console, a web page",
        {200: "The page prompts for a token if one is needed.", 304: "The page has not changed."},
        access="open",
        headers=("If-None-Match",),
        produces=("text/html",),
    ),
    node_route(
        "console_file",
        "GET /console/{name}",
        "A file of the console",
        {200: "The file.", 304: "The file has not changed."},
        access="open",
        headers=("If-None-Match",),
        produces=("text/css", "text/html", "text/javascript", "image/svg+xml"),
    ),
)
