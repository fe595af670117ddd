"""Which combinations of `:authority` and `host` an HTTP/2 request may have."""

from __future__ import annotations

import asyncio

import pytest

from tests.contract.http2 import Client
from tests.support.needs import find_program
from tests.support.waiting import HANG_S

BROWSER = ("accept-language", "en")


@pytest.mark.parametrize(
    ("line", "fields", "status"),
    [
        ("GET /v1/status", [(":authority", "kv:1"), ("host", "KV:1")], 200),
        ("GET /v1/status", [("host", "kv")], 200),
        ("GET /v1/status", [(":authority", "kv"), ("host", "other")], 400),
        ("GET /v1/status", [(":authority", ""), ("host", "kv")], 400),
        ("GET /v1/status", [(":authority", "kv"), ("host", "kv"), ("host", "kv")], 400),
        ("GET /v1/status", [(":authority", "example.com"), ("host", "example.com"), BROWSER], 421),
        ("GET /v1/status", [], 400),
        ("PUT /v1/kv/a", [], 400),
        ("GET /unknown", [], 400),
        ("GET /readyz", [(":authority", "kv"), ("host", "other")], 400),
        ("GET /readyz?timeout=5", [], 200),
        ("HEAD /livez", [], 200),
        ("OPTIONS /", [], 200),
    ],
)
async def test_only_a_health_check_may_omit_its_one_host(node, line, fields, status) -> None:
    method, path = line.split()
    async with Client("127.0.0.1", node.api.port) as client:
        client.h2.config.validate_outbound_headers = False
        response = await client.request([(":method", method), (":scheme", "http"), (":path", path), *fields])
    assert response.status == status


@pytest.mark.needs("haproxy")
@pytest.mark.parametrize(
    "check", ["", "http-check send meth GET uri /readyz", "http-check send meth GET uri /readyz hdr host kv"]
)
async def test_haproxy_finds_a_node_healthy_over_http2(node, tmp_path, check) -> None:
    (tmp_path / "haproxy.cfg").write_text(f"""
listen raftkv
    bind unix@proxy.sock
    mode http
    option log-health-checks
    option httpchk
    {check}
    server n1 127.0.0.1:{node.api.port} proto h2 check inter 60s
""")
    command = find_program("haproxy"), "-db", "-f", "haproxy.cfg"
    haproxy = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, stderr=asyncio.subprocess.PIPE)
    try:
        await asyncio.wait_for(haproxy.stderr.readuntil(b"Health check for server"), HANG_S)
        assert b"succeeded" in await haproxy.stderr.readline()
    finally:
        haproxy.kill()
        await haproxy.communicate()
