"""How `S3Bucket` uses boto3's client. `tests/contract/` uses real servers."""

from __future__ import annotations

import io
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from botocore.exceptions import ProxyConnectionError

from raftkv.backup.buckets import s3
from raftkv.errors import SnapshotMissing, StoreUnavailable
from tests.unit.backup.buckets.refusals import refusal


class Client:
    """Stands in for boto3's. It disregards the conditions that are in `ignores`."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.ignores = ""
        self.close = Mock()
        self._lock = threading.Lock()

    def put_object(
        self, Key: str, Body: bytes, IfMatch: str = "", IfNoneMatch: str = "", **_: object
    ) -> dict:
        with self._lock:
            stored = self.objects.get(Key)
            false_conditions = {
                "absence": IfNoneMatch and stored is not None,
                "the version of a missing object": IfMatch and stored is None,
                "the version": IfMatch and stored is not None and IfMatch != f'"{stored.hex()}"',
            }
            if any(is_false for name, is_false in false_conditions.items() if name != self.ignores):
                raise refusal(412, "PreconditionFailed")
            self.objects[Key] = Body
            return {"ETag": f'"{Body.hex()}"'}

    def get_object(self, Key: str, Range: str = "", **_: object) -> dict:
        if Key not in self.objects:
            raise refusal(404, "NoSuchKey")
        data = whole = self.objects[Key]
        if Range:
            first, last = Range.removeprefix("bytes=").split("-")
            if int(first) >= len(whole):
                raise refusal(416, "InvalidRange")
            data = whole[int(first) : int(last or len(whole)) + 1]
        return {"ETag": f'"{whole.hex()}"', "Body": io.BytesIO(data)}

    def delete_object(self, Key: str, **_: object) -> None:
        self.objects.pop(Key, None)

    def get_paginator(self, _: str) -> SimpleNamespace:
        def paginate(Prefix: str, **_: object) -> list[dict]:
            return [{}, *({"Contents": [{"Key": key}]} for key in self.objects if key.startswith(Prefix))]

        return SimpleNamespace(paginate=paginate)


@pytest.fixture
def client() -> Client:
    return Client()


@pytest.fixture
def bucket(client: Client, monkeypatch: pytest.MonkeyPatch) -> s3.S3Bucket:
    monkeypatch.setattr(s3.boto3.session, "Session", lambda **_: Mock(**{"client.return_value": client}))
    monkeypatch.setattr(s3, "RETRY_S", -1)
    return s3.S3Bucket.at("s3://backups/prod")


def test_objects_are_written_listed_and_removed(client: Client, bucket: s3.S3Bucket) -> None:
    bucket.prepare()
    bucket.write([("a2", b"2"), ("b", b"3")])
    bucket.create("a1", b"1")
    with pytest.raises(FileExistsError):
        bucket.create("a1", b"other")
    assert bucket.names("a") == ["a1", "a2"]

    bucket.remove(["a2"])
    bucket.close()

    assert (client.objects, client.close.call_count) == ({"prod/a1": b"1", "prod/b": b"3"}, 1)
    assert (bucket.load("a2"), bucket.swap("a2", b"", "version")) == (None, None)
    with pytest.raises(SnapshotMissing):
        bucket.read("a2")


@pytest.mark.parametrize("offset", [0, 2, 4])
@pytest.mark.parametrize("size", [None, 0, 1, 9])
def test_any_range_is_read(bucket: s3.S3Bucket, offset: int, size: int | None) -> None:
    bucket.create("a", b"data")

    assert bucket.read("a", offset, size) == b"data"[offset:][:size]


@pytest.mark.parametrize("ignored", ["absence", "the version", "the version of a missing object"])
def test_a_server_that_ignores_a_condition_is_rejected(client, bucket, ignored: str) -> None:
    client.ignores = ignored

    with pytest.raises(StoreUnavailable, match="doesn't honor"):
        bucket.prepare()

    assert client.objects == {}


@pytest.mark.parametrize(("status", "concerns_object"), [(500, True), (503, False)])
def test_only_an_internal_error_may_concern_one_object(client, bucket, status: int, concerns_object) -> None:
    client.get_object = Mock(side_effect=refusal(status))

    with pytest.raises(StoreUnavailable) as raised:
        bucket.read("a")

    assert (raised.value.reason == "io") == concerns_object
    assert bucket._connection._refused_at is None


def test_a_setting_that_is_absent_is_harmless_but_a_forbidden_one_is_unknown(client, bucket) -> None:
    client.get_bucket_lifecycle_configuration = Mock(side_effect=refusal(404))
    client.get_bucket_versioning = Mock(side_effect=[{"Status": "Enabled"}, refusal(403, "AccessDenied")])

    assert bucket.check_settings() == s3.Findings([], keeps_old_versions=True)
    with pytest.raises(StoreUnavailable):
        bucket.check_settings()


def test_a_server_that_loses_the_probes_object_is_rejected(client: Client, bucket: s3.S3Bucket) -> None:
    client.get_object = Mock(side_effect=refusal(404, "NoSuchKey"))

    with pytest.raises(StoreUnavailable, match="doesn't honor"):
        bucket.prepare()


def test_a_swap_that_is_refused_without_a_conflict_is_an_error(client, bucket, monkeypatch) -> None:
    version = bucket.swap("a", b"1", None)
    client.put_object = Mock(side_effect=refusal(412, "PreconditionFailed"))
    monkeypatch.setattr(bucket, "prepare", Mock())

    assert bucket.swap("a", b"2", "another version") is None
    with pytest.raises(StoreUnavailable, match="doesn't honor"):
        bucket.swap("a", b"2", version)


def test_reconnecting_does_not_load_the_service_model_again(monkeypatch) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    connection, models = s3._Connection("s3://backups/prod", "backups"), []

    def reject(client) -> None:
        models.append(client.meta.service_model.metadata)
        raise RuntimeError("the credentials have expired")

    for _ in range(2):
        with pytest.raises(StoreUnavailable):
            connection.request(reject)
    assert models[0] is models[1]


def test_an_endpoint_that_is_no_url_is_explained(bucket: s3.S3Bucket, monkeypatch) -> None:
    error = ValueError("Invalid endpoint: example")
    monkeypatch.setattr(s3.boto3.session, "Session", lambda **_: Mock(**{"client.side_effect": error}))

    with pytest.raises(StoreUnavailable, match="is not a URL"):
        bucket.load("a")


@pytest.mark.parametrize(
    ("scope", "covers"),
    [
        ({}, True),
        ({"Status": "Disabled"}, False),
        ({"Prefix": "other/"}, False),
        ({"Filter": {"Prefix": "other/"}}, False),
        ({"Filter": {"And": {"Prefix": "other/"}}}, False),
        ({"Filter": {"And": {"Prefix": "prod/"}}}, True),
        ({"Filter": {"Tag": {"Key": "a"}}}, False),
        ({"Filter": {"And": {"Tags": [{"Key": "a"}]}}}, False),
    ],
)
def test_a_rule_counts_only_if_it_covers_the_store(client, bucket, scope: dict, covers: bool) -> None:
    client.get_bucket_versioning = Mock(return_value={"Status": "Enabled"})

    def findings(action: str) -> s3.Findings:
        rule = {"Status": "Enabled", action: {"Days": 1}, **scope}
        client.get_bucket_lifecycle_configuration = Mock(return_value={"Rules": [rule]})
        return bucket.check_settings()

    assert bool(findings("Expiration").harmful_rules) == covers
    assert findings("NoncurrentVersionExpiration") == s3.Findings([], keeps_old_versions=not covers)
    assert findings("AbortIncompleteMultipartUpload").keeps_old_versions


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("meanwhile", [{}, {"prod/a": b"mine"}, {"prod/a": b"another's"}])
def test_a_conditional_write_survives_an_internal_error(
    client, bucket, monkeypatch, exists, meanwhile
) -> None:
    def fail_once(**_: object) -> None:
        del client.put_object
        client.objects |= meanwhile
        raise refusal(500)

    monkeypatch.setattr(s3, "RETRY_S", 60)
    monkeypatch.setattr(s3, "PAUSE_S", 0)
    version = bucket.swap("a", b"old", None) if exists else None
    client.put_object = fail_once

    if b"another's" in meanwhile.values():
        with pytest.raises(StoreUnavailable, match="may have happened"):
            bucket.swap("a", b"mine", version)
    else:
        assert bucket.swap("a", b"mine", version) == bucket.load("a").version
    assert client.objects == {"prod/a": b"mine"} | meanwhile
    client.put_object = fail_once
    bucket.prepare()


def test_a_service_without_conditional_writes_is_named_as_such(client: Client, bucket: s3.S3Bucket) -> None:
    client.put_object = Mock(side_effect=refusal(501, "NotImplemented"))

    with pytest.raises(StoreUnavailable, match="does not support conditional writes"):
        bucket.prepare()


def test_an_upload_has_a_checksum_and_a_listing_leaves_out_nested_stores(client: Client, bucket) -> None:
    client.put_object, paginate = Mock(wraps=client.put_object), Mock(return_value=[])
    client.get_paginator = lambda _: Mock(paginate=paginate)

    bucket.write([("a", b"data")])
    bucket.create("b", b"data")
    bucket.names("a")

    assert {each.kwargs["ContentMD5"] for each in client.put_object.mock_calls} == {
        "jXd/OF09/siBXSD3SWAm3A=="
    }
    paginate.assert_called_once_with(Bucket="backups", Prefix="prod/a", Delimiter="/")


def test_conditions_are_probed_again_once_the_bucket_has_versions(client: Client, bucket) -> None:
    bucket.prepare()
    put = client.put_object
    client.put_object, client.ignores = lambda **request: put(**request) | {"VersionId": "1"}, "absence"
    bucket.write([("a", b"first")])

    with pytest.raises(StoreUnavailable) as raised:
        bucket.create("a", b"second")

    assert (raised.value.reason, client.objects) == ("no_conditions", {"prod/a": b"first"})


@pytest.mark.parametrize(
    ("status", "code", "message", "ending"),
    [
        (403, "AccessDenied", "denied by a {VPC} policy", "reason: denied by a {VPC} policy"),
        (400, "KMS.DisabledException", "the key\n\x1bis disabled", "reason: the key is disabled"),
        (403, "AccessDenied", "x" * 5000, "reason: " + "x" * s3.EXPLANATION_LENGTH_MAX),
        (403, "AccessDenied", "Access Denied", "[AccessDenied]"),
        (403, "AccessDenied", None, "[AccessDenied]"),
        (400, "InvalidToken", "the token hunter2 is malformed", "[InvalidToken]"),
    ],
    ids=["denied", "control characters", "long", "redundant", "empty", "credentials"],
)
def test_an_error_ends_with_the_servers_reason(client, bucket, status, code, message, ending) -> None:
    error = refusal(status, code)
    error.response["Error"]["Message"] = message
    client.put_object = Mock(side_effect=error)

    with pytest.raises(StoreUnavailable) as raised:
        bucket.create("a", b"")

    assert str(raised.value).endswith(ending)


def test_a_write_whose_response_a_proxy_loses_is_no_conflict(client, bucket, monkeypatch) -> None:
    put = client.put_object

    def put_and_lose_response(**request: object) -> None:
        put(**request)
        client.put_object = put
        raise ProxyConnectionError(proxy_url="http://proxy")

    version = bucket.swap("register", b"1", None)
    monkeypatch.setattr(s3, "RETRY_S", 60)
    monkeypatch.setattr(s3, "PAUSE_S", 0)
    client.put_object = put_and_lose_response

    assert bucket.swap("register", b"2", version) == bucket.load("register").version
