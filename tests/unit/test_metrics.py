"""Tests for the Prometheus exposition."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families

from raftkv.metrics import BUCKETS, Metrics


def test_a_scrape_of_many_routes_is_rendered_in_small_parts() -> None:
    """Rendering a part blocks all other requests on the node."""
    metrics = Metrics(process=False)
    for number in range(50):
        metrics.times(f"/{number}", "GET").add(200, 0.1)
    parts = list(metrics.parts())
    assert len(parts) > 50
    assert max(len(part.splitlines()) for part in parts) < 100

    families = {family.name: family for family in text_string_to_metric_families(b"".join(parts).decode())}
    assert set(families) == {
        f"raftkv_{kind}_{name}" for kind in ("http", "key") for name in ("requests", "request_seconds")
    } | {"raftkv_key_failure_seconds"}
    assert len(families["raftkv_http_requests"].samples) == 50
    assert len(families["raftkv_http_request_seconds"].samples) == 50 * (len(BUCKETS) + 3)
