"""When a node dials a member's new address, and which refusals stop it."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftkv.errors import DiskLost, IdentityRefused, NotAMember
from raftkv.model import Member
from raftkv.node import links
from raftkv.node.peers.admission import Rejection
from raftkv.node.peers.transport import Limits
from tests.unit.core_bench import membership_of


@pytest.mark.parametrize("relays_to", ["n2", "n3"])
def test_each_move_waits_a_while_for_the_requests_relayed_to_that_member(monkeypatch, relays_to: str) -> None:
    clock, dialed = Mock(return_value=0), []
    monkeypatch.setattr(links, "now_s", clock)
    addresses = links._Addresses(Mock(set_members=dialed.extend), Mock(streams=[(relays_to, 1)]))
    addresses.update([Member("n2", "n2:1", "")])
    for moved in (Member("n2", "n2:2", ""), Member("n2", "n2:1", "")):
        addresses.update([moved])
        assert (dialed[-1] == moved) == (relays_to != "n2")
        clock.return_value += links.RELAY_S_MAX
        addresses.update([moved])
        assert (dialed[-1], addresses.postponed_until) == (moved, None)


def errors_after(code: str, known: Mock, forming: Mock, engine: Mock | None, **options) -> list[type]:
    fatals = []
    rejections = links._Rejections(
        known, forming, limits=Limits(), engine=lambda: engine, on_fatal=fatals.append, **options
    )
    rejections.on_rejected_by_peer("n2", SimpleNamespace(rejection=Rejection(code, "why")))
    return list(map(type, fatals))


@pytest.mark.parametrize(("code", "error"), [("empty_disk", DiskLost), ("unknown_name", NotAMember)])
def test_a_joining_node_outlasts_all_refusals_but_those_that_end_its_join(code: str, error: type) -> None:
    for ending, expected in (((), []), (("other_cluster",), []), ((code,), [error])):
        assert (
            errors_after(code, Mock(), Mock(membership=None), None, joining=True, fatal_codes=ending)
            == expected
        )


@pytest.mark.parametrize("code", ["unknown_name", "other_cluster", "empty_disk"])
def test_a_majoritys_refusal_stops_a_member_that_has_joined_unless_it_reaches_a_leader(code: str) -> None:
    known = Mock(reached={"n3"}, rejected_by_majority=lambda _: (code, membership_of(("n2", "n3"))))
    for leader, expected in ((None, [IdentityRefused]), ("n2", [IdentityRefused]), ("n3", [])):
        assert errors_after(code, known, Mock(), Mock(core=Mock(leader=leader)), joining=True) == expected
