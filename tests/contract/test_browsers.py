"""Same-origin web pages have full access to a node, and other pages have none."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping

import pytest

from raftkv.api.pipeline.routes import ROUTES, Route
from raftkv.config.limits import Limits
from raftkv.kv.operations import Put
from raftkv.net.tls.credentials import Security
from raftkv.system.clock import deadline_in
from tests.contract.conftest import Node, start_node

PAGE = {"Host": "10.0.0.1:8400", "Origin": "http://10.0.0.1:8400"}
BROWSER = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64)", "Accept-Language": "en-US"}
FOREIGN = {**PAGE, "Origin": "http://example.com"}


@pytest.fixture
async def node(limits: Limits) -> AsyncIterator[Node]:
    node = await start_node(limits, hosts=("kv.example.com",), origins=("https://app.example",))
    yield node
    await node.api.close()


@pytest.mark.parametrize(
    "sender",
    [
        FOREIGN,
        {**PAGE, "Origin": "null"},  # a sandboxed page, such as stored HTML
        {**PAGE, "Origin": "http://10.0.0.1:3000"},
        {"Host": "10.0.0.1:8400", "Sec-Fetch-Site": "cross-site"},
        {"Host": "10.0.0.1:8400", "Sec-Fetch-Site": "same-site"},
        {"Host": "kv.example.com", "Origin": "https://kv.example.com:3000", "Sec-Fetch-Site": "same-site"},
        {"Host": "kv.example.com", "Origin": "http://kv.example.com", "Sec-Fetch-Site": "cross-site"},
    ],
)
async def test_a_cross_origin_page_cannot_write(node: Node, sender: Mapping[str, str]) -> None:
    line = b'{"op": "put", "key": "a", "value": "changed"}\n'
    for method, target, body in (
        ("POST", "/v1/batch", line),
        ("POST", "/v1/kv/a?op=append", b"changed"),
        ("PUT", "/v1/kv/a", b"changed"),
        ("DELETE", "/v1/kv/a", b""),
        ("POST", "/v1/txn", b'{"success": [{"put": {"key": "a", "value": "changed"}}]}'),
    ):
        refused = await node.http(method, target, body, sender)
        assert (refused.status, refused.json["code"]) == (403, "foreign_origin"), (method, target)
        assert refused.json["outcome"] == "not_applied"
    assert not node.consensus.proposed


@pytest.mark.parametrize("target", ["/v1/kv/a", "/v1/kv/missing", "/v1/kv?prefix=", "/metrics"])
async def test_a_browser_is_told_not_to_embed_a_response_in_another_site(node: Node, target: str) -> None:
    await node.http("PUT", "/v1/kv/a", b"leak(1)", {"Content-Type": "text/javascript"})
    over_plain_http = {"Host": "10.0.0.1:8400", "Accept-Language": "en"}
    over_https = {"Host": "10.0.0.1:8400", "Sec-Fetch-Site": "cross-site"}
    for sender, policy in ((over_plain_http, "same-origin"), (over_https, "same-origin"), ({}, None)):
        reply = await node.http("GET", target, headers=sender)
        assert reply.headers.get("cross-origin-resource-policy") == policy


@pytest.mark.parametrize("route", [route for route in ROUTES if route.method != "GET"], ids=lambda r: r.name)
async def test_every_write_route_checks_the_origin(node: Node, route: Route) -> None:
    target = route.template.replace("{", "").replace("}", "")
    refused = await node.http(route.method, target, b"", FOREIGN)
    assert refused.json["code"] == "foreign_origin"


@pytest.mark.parametrize(
    "sender",
    [
        {},
        PAGE,
        {"Host": "10.0.0.1:8400", "Sec-Fetch-Site": "none"},
        # Behind a proxy that rewrites Host, the browser reports that the page and the proxy share an origin.
        {"Host": "n1:8400", "Origin": "https://console.example", "Sec-Fetch-Site": "same-origin"},
        {"Host": "n1:8400", "Origin": "http://kv.example.com"},
        {"Host": "n1:8400", "Origin": "https://app.example", "Sec-Fetch-Site": "cross-site"},
    ],
)
async def test_same_origin_pages_and_non_browser_clients_are_allowed(
    node: Node, sender: Mapping[str, str]
) -> None:
    assert (await node.http("PUT", "/v1/kv/a", b"1", sender)).status == 201
    assert (await node.http("GET", "/v1/kv/a", b"", sender)).body == b"1"


async def test_an_allowed_origin_is_treated_as_same_origin() -> None:
    """The browser sends a preflight without a token, and exposes only responses that name the origin."""
    node = await start_node(Limits(), origins=("https://app.example",), security=Security(auth="tokens"))
    app = {"Host": "n1:8400", "Origin": "https://app.example", "Sec-Fetch-Site": "cross-site"}
    other = {**app, "Origin": "https://app.example.org"}
    try:
        preflight = (await node.http("OPTIONS", "/v1/kv/a", None, app)).headers
        assert preflight["access-control-allow-origin"] == app["Origin"]
        assert "PUT" in preflight["access-control-allow-methods"].split(", ")
        for name in ("Authorization", "Content-Type", "Idempotency-Key", "If-Match"):
            assert name in preflight["access-control-allow-headers"].split(", ")
        refused = await node.http("PUT", "/v1/kv/a", b"1", app)
        assert (refused.json["code"], refused.headers["vary"]) == ("unauthenticated", "Origin")
        assert refused.headers["access-control-allow-origin"] == app["Origin"]
        for method in ("OPTIONS", "PUT"):
            foreign = await node.http(method, "/v1/kv/a", b"1", other)
            assert foreign.status >= 400
            assert "access-control-allow-origin" not in foreign.headers
    finally:
        await node.api.close()


async def test_cross_site_navigation_is_allowed(node: Node) -> None:
    await node.http("PUT", "/v1/kv/a", b"1")
    assert (await node.http("GET", "/v1/kv/a", b"", {"Sec-Fetch-Site": "cross-site"})).status == 200
    assert (await node.http("GET", "/v1/kv/a", b"", FOREIGN)).status == 403


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("attacker.example:8400", 421),
        ("127.0.0.1.attacker.example", 421),
        ("kv.example.com.attacker.example", 421),
        ("127.0.0.1:1", 200),
        ("[::1]:8400", 200),
        ("localhost:8400", 200),
        ("raftkv", 200),
        ("raftkv.storage.svc", 200),
        ("raftkv-0.raftkv.storage.svc.cluster.local.:8400", 200),
        ("KV.example.com", 200),
    ],
)
async def test_an_untrusted_host_is_rejected(node: Node, host: str, status: int) -> None:
    await node.http("PUT", "/v1/kv/a", b"1")
    assert (await node.http("GET", "/v1/kv/a", b"", {"Host": host, **BROWSER})).status == status
    assert (await node.http("GET", "/v1/kv?prefix=", b"", {"Host": host, **BROWSER})).status == status
    assert (await node.http("GET", "/livez", b"", {"Host": host, **BROWSER})).status == 200


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 201),
        ({"User-Agent": "curl/8.14.1", "Accept": "*/*"}, 201),
        ({"User-Agent": "node", "Accept-Language": "*", "Sec-Fetch-Mode": "cors"}, 201),
        ({"User-Agent": "Mozilla/5.0 (Windows NT 10.0; en-US) PowerShell/7.4.0"}, 201),
        ({"Content-Type": "application/grpc", "TE": "trailers", "Accept-Language": "en"}, 201),
        ({"User-Agent": "Mozilla/5.0"}, 421),
        ({"Origin": "http://lb.example.com"}, 421),
        ({"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"}, 421),
        # A page can set these headers, but its browser always adds Accept-Language.
        ({"User-Agent": "node", "Accept-Language": "*"}, 421),
        ({"Content-Type": "application/grpc", "Accept-Language": ""}, 421),
    ],
)
async def test_only_browsers_must_use_a_known_host(node: Node, headers: dict[str, str], status: int) -> None:
    response = await node.http("PUT", "/v1/kv/a", b"1", {"Host": "lb.example.com", **headers})
    assert response.status == status


async def test_any_host_is_accepted_when_tokens_are_required() -> None:
    node = await start_node(Limits(), security=Security(auth="tokens"))
    try:
        refused = await node.http("GET", "/v1/kv/a", b"", {"Host": "kv.example.org"})
        assert refused.json["code"] == "unauthenticated"
    finally:
        await node.api.close()


async def test_a_stored_content_type_cannot_inject_headers(node: Node) -> None:
    injected = "text/html\r\n\r\n;<script>alert(1)</script>"
    body = json.dumps({"success": [{"put": {"key": "a", "value": "1", "content_type": injected}}]}).encode()
    refused = await node.http("POST", "/v1/txn", body, {"Content-Type": "application/json"})
    assert (refused.status, refused.json["code"]) == (400, "bad_request")

    await node.service.write(
        Put(b"a", b"1", injected), deadline=deadline_in(60)
    )  # as stored data may have it
    response = await node.http("GET", "/v1/kv/a")
    assert (response.body, response.headers["content-type"]) == (b"1", "application/octet-stream")
    assert "sandbox" in response.headers["content-security-policy"]
