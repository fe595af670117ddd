"""How the failover demo computes its verdict from k6's output."""

from __future__ import annotations

import pytest

from loadtest.demo.failover import acknowledged_of, compose_command, longest_gap_s, lost

POINTS = """\
{"type":"Metric","data":{"name":"acknowledged","type":"counter"},"metric":"acknowledged"}
{"metric":"acknowledged","type":"Point","data":{"time":"2026-01-01T00:00:02.5+00:00","value":1,"tags":{"key":"b"}}}
{"metric":"http_reqs","type":"Point","data":{"time":"2026-01-01T00:00:01+00:00","value":1,"tags":{"name":"PUT"}}}
{"metric":"acknowledged","type":"Point","data":{"time":"2026-01-01T00:00:01.123456789Z","value":1,"tags":{"key":"a"}}}
{"metric":"acknowledged","type":"Point","data":{"time":"2026-01-01T01:00:03+01:00","value":1,"tags":{"key":"c"}}}
"""


def test_acknowledged_writes_are_read_in_time_order() -> None:
    assert [write.key for write in acknowledged_of(POINTS.splitlines())] == ["a", "b", "c"]


def test_the_gap_is_the_longest_between_two_writes() -> None:
    assert longest_gap_s(acknowledged_of(POINTS.splitlines())) == pytest.approx(1.376544)
    assert longest_gap_s([]) == 0


def test_write_is_lost_if_its_value_is_missing() -> None:
    writes = acknowledged_of(POINTS.splitlines())
    stored = {key: f"value of {key}" for key in "abc"}
    assert lost(writes, stored) == []
    assert lost(writes, {**stored, "b": "value of another"}) == ["b"]
    assert lost(writes, {"a": stored["a"]}) == ["b", "c"]


def test_compose_command_is_configurable() -> None:
    assert compose_command({"RAFTKV_COMPOSE": "some/docker compose"}) == ["some/docker", "compose"]
