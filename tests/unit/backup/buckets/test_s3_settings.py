"""Which lifecycle rules and versioning settings of a bucket harm a store, and what its clients share."""

from __future__ import annotations

import pytest

from raftkv.backup.buckets.s3 import _Connection, harmful_rules, keeps_old_versions

EXPIRES = {"Status": "Enabled", "Expiration": {"Days": 30}}
EXPIRES_VERSIONS = {"Status": "Enabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}


@pytest.mark.parametrize(
    ("rule", "is_harmful"),
    [
        (EXPIRES, True),
        (EXPIRES | {"Prefix": "pr"}, True),
        (EXPIRES | {"Filter": {"Prefix": "prod/values."}}, True),
        (EXPIRES | {"Filter": {"And": {"Prefix": "prod/", "ObjectSizeGreaterThan": 1}}}, True),
        (EXPIRES | {"Expiration": {"Date": "2030-01-01"}}, True),
        ({"Status": "Enabled", "Transitions": [{"Days": 0, "StorageClass": "DEEP_ARCHIVE"}]}, True),
        ({"Status": "Enabled", "Transitions": [{"Days": 30, "StorageClass": "GLACIER_IR"}]}, False),
        (EXPIRES | {"Status": "Disabled"}, False),
        (EXPIRES | {"Filter": {"Prefix": "logs/"}}, False),
        (EXPIRES | {"Filter": {"Prefix": "prod/logs/"}}, False),
        (EXPIRES | {"Filter": {"Tag": {"Key": "temporary", "Value": "yes"}}}, False),
        (EXPIRES_VERSIONS | {"Expiration": {"ExpiredObjectDeleteMarker": True}}, False),
    ],
)
def test_a_rule_is_harmful_if_it_takes_current_objects_of_the_store_away(rule, is_harmful: bool) -> None:
    assert bool(list(harmful_rules([rule], "prod/"))) == is_harmful


def test_old_versions_pile_up_unless_a_rule_expires_all_of_them() -> None:
    assert keeps_old_versions("Enabled", [], "prod/")
    assert keeps_old_versions("Enabled", [EXPIRES_VERSIONS | {"Prefix": "prod/values."}], "prod/")
    assert not keeps_old_versions("Enabled", [EXPIRES_VERSIONS], "prod/")
    assert not keeps_old_versions("Suspended", [], "prod/")


def test_a_harmful_rule_is_named_with_what_it_does_and_when() -> None:
    archives = {"Status": "Enabled", "Transitions": [{"Date": "2030-01-01", "StorageClass": "GLACIER"}]}

    assert list(
        harmful_rules([EXPIRES | {"Status": "Disabled"}, EXPIRES | {"ID": "tidy"}, archives], "")
    ) == [
        "the lifecycle rule 'tidy' deletes objects after 30 days",
        "a lifecycle rule moves objects to GLACIER from 2030-01-01 on",
    ]


def test_a_process_loads_the_description_of_s3_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each copy would take the memory that an automatic restore needs for the data."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "unused")
    first, second = (_Connection(f"s3://{name}", name)._connected().meta.service_model for name in "ab")
    assert first.metadata is second.metadata
