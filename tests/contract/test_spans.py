"""Tracing: span export to a collector, logs of slow and failed requests, and trace context propagation."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from cluster.local import find_base_port, get
from raftkv.api.pipeline.telemetry.request_log import RequestLog
from raftkv.api.pipeline.telemetry.trace import TraceContext
from raftkv.config.limits import Limits
from raftkv.net.tls.contexts import system_context
from tests.contract.conftest import EXTERNAL_URL, Node, start_node
from tests.contract.spans import CALLER, TRACE_ID, TRACEPARENT, Collector, attributes, exporter_for
from tests.support.certificates import Certificates, authority_without_key_usage
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until

pytestmark = pytest.mark.skipif(EXTERNAL_URL is not None, reason="needs an in-process node")


@pytest.fixture
def collector() -> Iterator[Collector]:
    collector = Collector()
    yield collector
    collector.close()


@pytest.fixture
async def traced(collector: Collector) -> AsyncIterator[tuple[Node, Callable[[], None]]]:
    """Provides a node, and a function that flushes its spans."""
    spans = exporter_for("n1", collector)
    node = await start_node(Limits(), requests=RequestLog(spans=spans))
    yield node, spans.close
    await node.api.close()
    spans.close()


async def test_fast_and_slow_path_requests_produce_spans(
    traced: tuple[Node, Callable[[], None]], collector: Collector
) -> None:
    node, send = traced
    started_ns = time.time_ns()
    headers = {"Traceparent": TRACEPARENT, "Request-Id": "mine"}
    assert (await node.http("PUT", "/v1/kv/hot", b"v", headers)).status == 201
    assert (await node.http("POST", "/v1/kv/cold?op=append", b"v", headers)).status == 200
    assert (await node.http("GET", "/v1/kv/hot")).status == 200
    assert (await node.http("GET", "/nowhere")).status == 404
    await asyncio.to_thread(send)
    assert collector.paths == {"/v1/traces"}
    by_name = {span.name: span for _, span in collector.spans}
    assert set(by_name) == {"PUT /v1/kv/{key}", "POST /v1/kv/{key}", "GET /v1/kv/{key}", "GET unmatched"}
    for name in ("PUT /v1/kv/{key}", "POST /v1/kv/{key}"):
        span = by_name[name]
        assert (span.trace_id.hex(), span.parent_span_id.hex()) == (TRACE_ID, CALLER)
        assert span.kind == span.SPAN_KIND_SERVER
        assert started_ns <= span.start_time_unix_nano <= span.end_time_unix_nano <= time.time_ns()
        span_attributes = attributes(span)
        assert span_attributes["http.route"] == "/v1/kv/{key}"
        assert span_attributes["raftkv.request_id"] == "mine"
        assert (
            span_attributes["raftkv.node"],
            span_attributes["raftkv.role"],
            span_attributes["raftkv.applied_index"],
        ) == ("n1", "leader", 7)
    assert attributes(by_name["PUT /v1/kv/{key}"])["http.response.status_code"] == 201
    assert by_name["GET /v1/kv/{key}"].parent_span_id == b""
    assert not any(b"hot" in span.SerializeToString() for _, span in collector.spans), "a span leaks a key"


async def test_a_failed_request_is_a_failed_span(
    traced: tuple[Node, Callable[[], None]], collector: Collector
) -> None:
    node, send = traced
    node.consensus.follow(None, None)
    assert (await node.http("PUT", "/v1/kv/a", b"v")).status == 503
    await asyncio.to_thread(send)
    ((_, span),) = collector.spans
    assert span.status.code == span.status.STATUS_CODE_ERROR


async def test_unsampled_requests_are_not_exported(
    traced: tuple[Node, Callable[[], None]], collector: Collector
) -> None:
    node, send = traced
    unsampled = {"Traceparent": TRACEPARENT[:-1] + "0"}
    assert (await node.http("PUT", "/v1/kv/a", b"v", unsampled)).status == 201
    assert (await node.http("POST", "/v1/kv/a?op=append", b"v", unsampled)).status == 200
    await asyncio.to_thread(send)
    assert collector.spans == []


async def test_a_forwarded_request_is_one_trace(collector: Collector) -> None:
    spans = {name: exporter_for(name, collector) for name in ("n1", "n2")}
    leader = await start_node(Limits(), "n1", requests=RequestLog(spans=spans["n1"]))
    follower = await start_node(Limits(), "n2", requests=RequestLog(spans=spans["n2"]))
    try:
        follower.consensus.follow("n1", f"http://127.0.0.1:{leader.api.port}")
        assert (await follower.http("PUT", "/v1/kv/a", b"v", {"Traceparent": TRACEPARENT})).status == 201
    finally:
        await follower.api.close()
        await leader.api.close()
        for exporter in spans.values():
            await asyncio.to_thread(exporter.close)
    message = dict(collector.spans)
    assert message["n2"].parent_span_id.hex() == CALLER
    assert message["n1"].parent_span_id == message["n2"].span_id
    assert {span.trace_id.hex() for span in message.values()} == {TRACE_ID}


async def test_without_a_collector_the_context_is_propagated_unchanged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    leader = await start_node(Limits(), "n1", requests=RequestLog(slow_s=0.0))
    follower = await start_node(Limits(), "n2")
    try:
        follower.consensus.follow("n1", f"http://127.0.0.1:{leader.api.port}")
        for sent in (TRACEPARENT, "00-nonsense"):
            assert (await follower.http("PUT", "/v1/kv/a", b"v", {"Traceparent": sent})).status in (200, 201)
    finally:
        await follower.api.close()
        await leader.api.close()
    messages = [message for message in caplog.messages if message.startswith("request_slow")]
    assert [
        f"trace_id={trace_id} " in message
        for trace_id, message in zip((TRACE_ID, "-"), messages, strict=True)
    ] == [
        True,
        True,
    ]


@pytest.mark.parametrize("tasks_only", [False, True])
async def test_slow_and_failed_requests_are_logged(
    tasks_only: bool, caplog: pytest.LogCaptureFixture
) -> None:
    requests = RequestLog(slow_s=HANG_S)
    node = await start_node(Limits(), requests=requests, tasks_only=tasks_only)
    try:
        assert (await node.http("PUT", "/v1/kv/secret-key", b"value")).status == 201
        assert [message for message in caplog.messages if message.startswith("request_")] == []
        requests._slow_s = 0.5  # The next request is both slow and failed, but gets one line.
        node.consensus.hold()
        headers = {"Request-Id": "mine", "Traceparent": TRACEPARENT}
        failed = await node.http("PUT", "/v1/kv/secret-key?timeout=600ms", b"value", headers)
        assert failed.status == 504
    finally:
        node.consensus.release()
        await node.api.close()
    (line,) = (message for message in caplog.messages if message.startswith("request_"))
    assert line.startswith("request_failed request_id=mine method=PUT route=/v1/kv/{key} status=504 ")
    assert "code=commit_timeout" in line
    assert f"trace_id={TRACE_ID}" in line
    assert "secret-key" not in caplog.text


def test_a_ca_without_a_key_usage_is_trusted_with_every_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates = Certificates(tmp_path, authority_without_key_usage())
    for variable in ("OTEL_EXPORTER_OTLP_CERTIFICATE", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"):
        monkeypatch.setenv(variable, str(certificates.ca))
    with closing(Collector(certificates.api().server)) as collector:
        with closing(exporter_for("n1", collector)) as spans:
            spans.begin("GET", "/v1/kv/{key}", None)[0].end()
        wait_until(lambda: collector.spans, "a span")
        # Clients without a CA file use this context. The cached one has the machine's CAs.
        context = system_context.__wrapped__()
        with closing(HTTPSConnection(collector.url.removeprefix("https://"), context=context)) as client:
            client.connect()


def test_tracestate_cannot_flood_the_log(collector: Collector, caplog: pytest.LogCaptureFixture) -> None:
    spans = exporter_for("n1", collector)
    span, _ = spans.begin("GET", "/v1/kv/{key}", TraceContext(TRACE_ID, CALLER, 1, "BAD KEY=1"))
    span.end()
    spans.close()
    assert caplog.messages == []


@pytest.mark.slow
def test_a_real_node_flushes_its_spans_on_exit(collector: Collector, tmp_path: Path) -> None:
    with LocalCluster(
        tmp_path,
        nodes=1,
        base_port=find_base_port(1),
        extra_args=("--otlp-endpoint", collector.url, "--slow-request-ms", "1", "--log-format", "json"),
    ) as nodes:
        nodes.start_all()
        nodes.wait_ready()
        assert get(nodes.api_url("n1") + "/v1/kv/a")[0] == 404
        # A probe may report readiness just before the log does.
        wait_until(
            lambda: '"node_ready"' in nodes.log_path("n1").read_text(), "it did not say that it is ready"
        )
        assert nodes.stop("n1") == 0
        lines = map(json.loads, nodes.log_path("n1").read_text().splitlines())
        events = {line["event"]: line for line in lines}
        assert "http://" + events["node_listens"]["api"] == nodes.api_url("n1")
    assert ("n1", "GET /v1/kv/{key}") in [(node, span.name) for node, span in collector.spans]
