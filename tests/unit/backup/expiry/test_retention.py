"""Which snapshots retention gives up, and how the members agree on it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raftkv.backup.expiry import agreed_retention
from raftkv.backup.expiry.agreed_retention import SETTLE_S, AgreedRetention
from raftkv.backup.expiry.pruning import expired_ranges
from raftkv.backup.expiry.retention import DEFAULT_RETENTION, Newest, Window, prunable
from raftkv.backup.layout.catalogue import Catalogue, Chain
from raftkv.backup.layout.damage import Damage, Extent
from raftkv.kv.operations.values import ReportRetention
from tests.unit.backup_samples import log_time_ms, upload_at
from tests.unit.snapshot_samples import CLUSTER


@pytest.mark.parametrize(
    ("pinned", "fields", "is_thinned"),
    [
        ("", {"log": (Chain(2),)}, True),
        ("", {"log": (Chain(11, last=20),)}, True),
        ("", {"log": ()}, True),
        ("audit", {"log": (Chain(2),)}, False),
        ("", {"log": (Chain(2),), "lost": (Extent(15, 15),)}, False),
        ("", {"log": (Chain(12),)}, False),
        ("", {"log": (Chain(2, last=19),)}, False),
    ],
)
def test_a_snapshot_is_thinned_out_only_if_the_log_replaces_it(pinned: str, fields, is_thinned: bool) -> None:
    uploads = (upload_at(10), upload_at(20, pinned=pinned), upload_at(30))

    found = prunable(Catalogue(cluster=CLUSTER, uploads=uploads, **fields), Window(10**6), log_time_ms(1000))

    assert [each.upload.index for each in found.snapshots] == [20] * is_thinned


@pytest.mark.parametrize(("lost_from", "is_thinned"), [(20, True), (21, False), (31, True)])
def test_the_last_snapshot_with_all_its_values_is_not_thinned_out(lost_from: int, is_thinned: bool) -> None:
    uploads, lost = (upload_at(10), upload_at(20), upload_at(30)), Damage("value", "1", lost_from)

    found = prunable(
        Catalogue(cluster=CLUSTER, uploads=uploads, findings=(lost,)), Window(10**6), log_time_ms(1000)
    )

    assert [each.upload.index for each in found.snapshots] == [20] * is_thinned


def test_the_log_of_format_1_never_expires() -> None:
    assert list(expired_ranges(Mock(["has_format_1"], has_format_1=lambda: True), CLUSTER, 10)) == []


@pytest.mark.parametrize(
    ("announced", "learners", "agreed"),
    [
        ({"n2": (20, 0)}, (), Window(20)),
        ({"n2": (0, 3)}, ("n2",), Window(10, 3)),
        ({"n1": (99, 0), "n2": (5, 0)}, (), Window(10)),
        ({}, (), DEFAULT_RETENTION),
        ({}, ("n2",), Window(10)),
    ],
)
def test_the_longest_retention_of_any_member_applies(announced, learners, agreed) -> None:
    retention = AgreedRetention(Window(10))

    retention.update("n1", Mock(names=("n1", "n2"), learners=learners), Mock(retention=announced.get))

    assert retention.agreed == agreed


@pytest.mark.parametrize(("other_s", "waited_s"), [(10, SETTLE_S), (20, SETTLE_S - 1), (20, SETTLE_S)])
def test_a_mismatch_is_reported_once_the_members_have_had_time_to_speak(
    monkeypatch, other_s, waited_s
) -> None:
    monkeypatch.setattr(agreed_retention, "time", Mock(monotonic=Mock(side_effect=[100, 100 + waited_s])))
    retention, membership = AgreedRetention(Window(10)), Mock(names=("n1", "n2"))

    retention.update("n1", membership, Mock(retention=lambda _: (other_s, 0)))

    assert ("n2 keeps" in retention.mismatch()) == (other_s != 10 and waited_s == SETTLE_S)


@pytest.mark.parametrize(
    ("own", "known", "command"),
    [
        (DEFAULT_RETENTION, None, None),
        (Window(10), (10, 0), None),
        (Newest(3), None, ReportRetention("n1", 0, 3)),
        (DEFAULT_RETENTION, (10, 0), ReportRetention("n1", DEFAULT_RETENTION.seconds, 0)),
    ],
)
def test_a_member_announces_only_what_the_others_have_wrong(own, known, command) -> None:
    assert AgreedRetention(own).announcement("n1", Mock(retention=lambda _: known)) == command
