"""A request asks for no more than the strictest node allows."""

from __future__ import annotations

from raftkv.client.transport.limits import LIMITS_TTL_S, NodeLimits, PageSize


def report(**limits: int) -> dict[str, object]:
    return {"limits": [{"name": name, "value": value} for name, value in limits.items()]}


def test_only_pages_and_waits_are_reduced() -> None:
    limits = NodeLimits()
    limits.note(report(list_items_max=5, timeout_seconds_max=2), now=0)
    assert limits.fit({"limit": PageSize(6), "wait": "3s", "ttl": "3s"}) == {
        "limit": 5,
        "wait": "2.000s",
        "ttl": "3s",
    }
    assert limits.fit({"limit": PageSize(4), "timeout": "1500ms"}) == {"limit": 4, "timeout": "1.500s"}
    assert limits.fit({"limit": 6, "wait": 0}) == {"limit": 6, "wait": 0}


def test_the_lowest_limit_holds_until_it_may_have_been_raised() -> None:
    limits = NodeLimits()
    for now, reported, expected in ((0, 5, 5), (1, 9, 5), (2, 3, 3), (2 + LIMITS_TTL_S, 9, 9)):
        limits.note(report(list_items_max=reported), now)
        assert limits.fit({"limit": PageSize(100)}) == {"limit": expected}
