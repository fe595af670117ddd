"""Settings, options and requests share one syntax for durations."""

import pytest

from raftkv.api.wire.parsing import parse_timeout, parse_ttl_ms, parse_wait_s
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from raftkv.system.durations import parse_duration


@pytest.mark.parametrize(
    ("duration", "seconds"),
    [
        *(("2.5", 2.5), ("2s", 2), ("500ms", 0.5), ("100ms", 0.1), ("1m", 60), ("0.5m15s", 45)),
        ("0.30000000000000004s", 0.3),
    ],
)
def test_a_duration_means_the_same_everywhere(duration, seconds):
    assert parse_duration(duration) == pytest.approx(seconds)
    assert parse_ttl_ms(duration, "ttl") == round(seconds * 1000)
    assert parse_wait_s(duration, "wait", Limits()) == pytest.approx(seconds)
    assert parse_timeout(b"timeout=" + duration.encode(), Limits()) == pytest.approx(seconds)


@pytest.mark.parametrize(("number", "ttl_ms"), [(30, 30_000), (0.1 + 0.2, 300), (1e3, 1_000_000)])
def test_a_number_in_json_is_in_seconds(number, ttl_ms):
    assert parse_ttl_ms(number, "ttl") == ttl_ms


@pytest.mark.parametrize("duration", ["", "s", "-1", "1e3", "nan", "5x", "1m30", "1s" * 17, -1, 1e300])
def test_a_request_with_a_malformed_duration_is_rejected(duration):
    with pytest.raises(BadRequest, match="ttl: must be a duration"):
        parse_ttl_ms(duration, "ttl")
    with pytest.raises(BadRequest, match="wait: must be a duration"):
        parse_wait_s(duration, "wait", Limits())


def test_the_bounds_hold_in_any_unit():
    assert parse_ttl_ms("3649d24h", "ttl") == 3650 * 86_400_000
    for ttl in ("99ms", "3650d1ms"):
        with pytest.raises(BadRequest, match="from 100ms to 3650d"):
            parse_ttl_ms(ttl, "ttl")
    with pytest.raises(BadRequest, match="from 0 to 60s"):
        parse_wait_s("1m1s", "wait", Limits())
