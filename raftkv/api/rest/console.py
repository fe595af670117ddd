"""Serves the web console: the page at `/`, and its files. They hold no data, so they need no token. The page
gets its data from the API, with the user's token.
"""

from __future__ import annotations

import gzip
import hashlib
from functools import cache
from importlib import resources

from raftkv.api.pipeline.request import Request, no_body, path_parameter
from raftkv.api.wire.headers import accepts_gzip
from raftkv.api.wire.parsing import quoted
from raftkv.api.wire.problems import NoSuchRoute
from raftkv.api.wire.responses import Response, StaticFile

PAGE = "index.html"
TYPES = {
    "css": "text/css; charset=utf-8",
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
# The page runs only its own scripts, and connects only to the node that served it.
POLICY = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "connect-src 'self'",
        "img-src 'self' data:",  # Previews of values.
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
    )
)
# A page that forwards to the console. It uses a script, because a redirect could not append the fragment of a
# link such as `/docs#CODE` to the address of the console's view.
FORWARDING_PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><title>raftkv</title>
<script>location.replace("{target}" + location.hash.slice(1))</script>
<a href="{target}">Continue to the console</a>
"""
FORWARDING_POLICY = (
    "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src 'self'"
)
# The console's links are relative, so that it works under a proxy's sub-path. They resolve correctly only
# from `/`, so these names under `/console/` forward there.
ALIASES = {PAGE: "../#", "reference": "../#/reference/"}

# The files are read at startup, because an upgrade replaces them under a running node.
_FILES = {
    file.name: file.read_bytes()
    for file in (resources.files("raftkv.api") / "console").iterdir()
    if file.name.rpartition(".")[2] in TYPES
}


async def console(request: Request) -> Response:
    return await _respond(request, PAGE)


async def console_file(request: Request) -> Response:
    name = path_parameter(request, "name")
    if name in ALIASES:
        return _forward(ALIASES[name], f"{FORWARDING_POLICY}; frame-ancestors 'none'")
    return await _respond(request, name)


async def reference(request: Request) -> Response:
    """Serves `/docs`, which opens the console's API view."""
    return _forward("./#/reference/", FORWARDING_POLICY)


def _forward(target: str, policy: str) -> Response:
    page = FORWARDING_PAGE.format(target=target).encode()
    return Response(200, page, TYPES["html"], (("Content-Security-Policy", policy),))


async def _respond(request: Request, name: str) -> Response:
    await no_body(request)
    gzipped = accepts_gzip(request.headers)
    if name not in _FILES:
        raise NoSuchRoute(f"the console has no file {quoted(name)}; the page is at /")
    body, tag = _read(name, gzipped)
    headers = (
        ("ETag", tag),
        ("Vary", "Accept-Encoding"),
        ("Content-Security-Policy", POLICY),
        ("X-Content-Type-Options", "nosniff"),
        ("Referrer-Policy", "no-referrer"),
    )
    if tag in request.headers.get("If-None-Match", ""):
        return StaticFile(304, headers=headers)
    encoding = (("Content-Encoding", "gzip"),) if gzipped else ()
    return StaticFile(200, body, TYPES[name.rpartition(".")[2]], headers + encoding)


@cache
def _read(name: str, gzipped: bool) -> tuple[bytes, str]:
    """Returns the file's bytes and ETag."""
    body = _FILES[name]
    if gzipped:
        body = gzip.compress(body, mtime=0)
    return body, f'"{hashlib.sha256(body).hexdigest()[:16]}"'
