"""Tests for request logging, trace contexts and JSON log lines."""

from __future__ import annotations

import io
import json
import logging
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.api.pipeline.telemetry.request_log import LINES_PER_SECOND, CompletedRequest, RequestLog
from raftkv.api.pipeline.telemetry.trace import TraceContext, trace_context
from raftkv.api.wire.headers import collect_headers
from raftkv.config.load import load
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.errors import ConfigError
from raftkv.server.logs import configure_log, hide_in_log
from raftkv.server.wiring import spans_of

TRACE_ID, SPAN_ID = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
TRACEPARENT = f"00-{TRACE_ID}-{SPAN_ID}-01"


# --- trace contexts ----------------------------------------------------------------------------------------


def test_a_valid_traceparent_is_propagated_unchanged() -> None:
    context = trace_context({"Traceparent": TRACEPARENT, "Tracestate": "a=1,b=2"})
    assert context == TraceContext(TRACE_ID, SPAN_ID, 1, "a=1,b=2")
    assert context.traceparent == TRACEPARENT


def test_known_fields_of_a_later_traceparent_version_are_parsed() -> None:
    assert trace_context({"Traceparent": f"cc-{TRACE_ID}-{SPAN_ID}-00-what-is-to-come"}) == TraceContext(
        TRACE_ID, SPAN_ID, 0
    )


@pytest.mark.parametrize(
    "text",
    [
        "",
        "00",
        f"ff-{TRACE_ID}-{SPAN_ID}-01",
        f"00-{TRACE_ID}-{SPAN_ID}-01-more",
        f"00-{TRACE_ID.upper()}-{SPAN_ID}-01",
        f"00-{'0' * 32}-{SPAN_ID}-01",
        f"00-{TRACE_ID}-{'0' * 16}-01",
        f"00-{TRACE_ID[:-1]}-{SPAN_ID}-01",
        f"00-{TRACE_ID}-{SPAN_ID}-1",
        f"00-{TRACE_ID}-{SPAN_ID}-01 ",
        f"{TRACEPARENT}, {TRACEPARENT}",
    ],
)
def test_an_invalid_traceparent_is_ignored(text: str) -> None:
    assert trace_context({"Traceparent": text}) is None


@given(st.text(alphabet="0123456789abcdef-, g", max_size=60))
def test_parsing_a_traceparent_never_raises(text: str) -> None:
    context = trace_context({"Traceparent": text})
    assert context is None or len(context.traceparent) == 55


def test_invalid_trace_headers_never_fail_a_request() -> None:
    raw = [
        (b"traceparent", b"00-x"),
        (b"traceparent", b"00-y"),
        (b"tracestate", "ä=1".encode()),
        (b"a", b"b"),
    ]
    assert collect_headers(raw) == {"Traceparent": "00-x, 00-y"}


# --- Slow and failed requests ------------------------------------------------------------------------------


def finished_request(
    status: int = 200, seconds: float = 0.0, body: bytes = b"", **flags: bool
) -> CompletedRequest:
    headers = {"Traceparent": TRACEPARENT}
    return CompletedRequest("PUT", "/v1/kv/{key}", status, seconds, "r-1", headers, body, **flags)


def test_a_slow_request_is_logged_with_its_identifiers(caplog: pytest.LogCaptureFixture) -> None:
    requests = RequestLog(slow_s=0.5)
    requests.ended(finished_request(seconds=0.4))
    requests.ended(finished_request(seconds=9.0, streamed=True))  # Streams are never logged as slow.
    assert caplog.messages == []
    requests.ended(finished_request(seconds=0.5))
    (message,) = caplog.messages
    assert message == (
        "request_slow request_id=r-1 method=PUT route=/v1/kv/{key} status=200 code=- ms=500.0 "
        f"trace_id={TRACE_ID} left_out=0"
    )
    assert requests.slow == 1


def test_a_failed_request_is_logged_with_its_code(caplog: pytest.LogCaptureFixture) -> None:
    requests = RequestLog()
    for status in (200, 404, 412, 429, 501, 505):
        requests.ended(finished_request(status, body=b'{"code":"-"}'))
    requests.ended(finished_request(503, probe=True))
    assert caplog.messages == []
    requests.ended(finished_request(504, body=b'{"title": "x", "code": "commit_timeout"}'))
    requests.ended(finished_request(503, body=b"not JSON"))
    requests.ended(finished_request(500, body=b'{"code":"value_lost"}'))
    assert [message.split()[0] for message in caplog.messages] == ["request_failed"] * 3
    assert "code=commit_timeout" in caplog.messages[0]
    assert "code=-" in caplog.messages[1]


def test_a_burst_of_failures_is_counted_instead_of_logged(caplog: pytest.LogCaptureFixture) -> None:
    now = 100.0
    requests = RequestLog(clock=lambda: now)
    for _ in range(1000):
        requests.ended(finished_request(503))
    assert len(caplog.messages) == LINES_PER_SECOND
    now = 101.0
    requests.ended(finished_request(503))
    assert caplog.messages[-1].endswith(f"left_out={1000 - LINES_PER_SECOND}")


def test_requests_are_not_observed_unless_configured() -> None:
    assert RequestLog().observe_s == float("inf")
    assert RequestLog(slow_s=2.0).observe_s == 2.0


# --- Log formats -------------------------------------------------------------------------------------------


@contextmanager
def logging_to(log_format: str) -> Iterator[io.StringIO]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    stream = io.StringIO()
    configure_log(log_format, "info", "n1", stream)
    try:
        yield stream
    finally:
        root.handlers[:] = handlers
        root.setLevel(level)


def test_json_lines_have_named_fields() -> None:
    with logging_to("json") as stream:
        log = logging.getLogger("raftkv.raft")
        log.info("role_changed node=%s term=%d role=%s leader=%s", "n1", 7, "leader", None)
        log.warning('connection_rejected address=%s reason="%s" seconds=%.1f', "h:1", "too late", 2.25)
        log.error("engine_failed node=%s", "n1", exc_info=ValueError("boom"))
        logging.getLogger("asyncio").warning("Executing %s took %.3f seconds", "x", 0.5)
    role, rejected, failed, foreign = map(json.loads, stream.getvalue().splitlines())
    assert (role["event"], role["term"], role["role"], role["leader"]) == ("role_changed", 7, "leader", None)
    assert role["message"] == "role_changed node=n1 term=7 role=leader leader=None"
    assert (role["level"], role["logger"], role["node"]) == ("INFO", "raftkv.raft", "n1")
    assert role["time"].endswith("Z")
    assert (rejected["reason"], rejected["seconds"]) == ("too late", 2.25)
    assert "boom" in failed["error"]
    assert (foreign["event"], foreign["message"]) == ("asyncio", "Executing x took 0.500 seconds")


def test_text_lines_are_events() -> None:
    with logging_to("text") as stream:
        logging.getLogger("raftkv.raft").info("role_changed node=%s term=%d", "n1", 7)
    assert stream.getvalue().rstrip().endswith("Z INFO raftkv.raft role_changed node=n1 term=7")


@pytest.mark.parametrize(
    "value", ["a\nb", "\x1b[2J", "\x7f\x85\u2028\u202e", "\udcff", 'a\\" b', "a status=200"]
)
def test_a_value_adds_neither_a_line_nor_a_field(value: str) -> None:
    with logging_to("text") as stream:
        logging.getLogger("raftkv.raft").info('event bare=%s quoted="%s" %s', value, value, value)
        logging.getLogger("asyncio").error(value, exc_info=ValueError(value))
    ours, foreign, *traceback = stream.getvalue().splitlines()
    assert f"bare={json.dumps(value)} quoted={json.dumps(value)} " in ours
    assert all(map(str.isprintable, (ours, foreign, *traceback)))
    assert {line[:2] for line in traceback} == {"  "}


@pytest.mark.parametrize("value", ["", "No space left on device", "s3://a?region=b", "größe", "100%"])
def test_an_unambiguous_value_is_logged_as_it_is(value: str) -> None:
    with logging_to("text") as stream:
        logging.getLogger("raftkv.raft").info("event error=%s", value)
    assert stream.getvalue().endswith(f" event error={value}\n")


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_escaping_and_redaction_do_not_defeat_each_other(log_format: str) -> None:
    secret = 'hunter2"\x01é'
    with logging_to(log_format) as stream:
        hide_in_log([secret.encode()])
        logging.getLogger("raftkv.raft").info("event a=%s b=%s %s", secret, 'Bearer hunter2" c=d', secret)
    assert "hunter2" not in stream.getvalue()
    assert r'"Bearer [redacted]\" c=d"' in stream.getvalue()


def test_missing_tracing_dependencies_are_named_in_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "raftkv.api.pipeline.telemetry.spans", raising=False)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    config = load(
        {
            "name": "n1",
            "data_dir": "/nowhere",
            "member": ["n1=127.0.0.1:8401,http://127.0.0.1:8400"],
            "otlp_endpoint": "http://127.0.0.1:4318",
        },
        {"RAFTKV_SECRET": "x" * 32},
    )
    with pytest.raises(ConfigError, match=re.escape("pip install '.[otel]'")):
        spans_of(config, situation=lambda: ("leader", 1))


@pytest.mark.parametrize("text", ["127.0.0.1:4318", "grpc://h:4317", "http://", "http://h/?a=b"])
def test_a_collector_is_specified_by_url(text: str) -> None:
    with pytest.raises(ConfigError, match="--otlp-endpoint must be http"):
        SETTING_BY_NAME["otlp_endpoint"].parse(text)
