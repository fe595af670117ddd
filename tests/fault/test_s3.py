"""Cases specific to S3: lost responses, servers that ignore conditions, and wrong settings."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from botocore.awsrequest import AWSResponse
from botocore.exceptions import ReadTimeoutError
from botocore.httpsession import URLLib3Session
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.backup.buckets import s3 as s3_module
from raftkv.backup.buckets.s3 import S3Bucket
from raftkv.backup.buckets.urls import open_bucket
from raftkv.errors import ConfigError, StoreUnavailable
from tests.cluster.offloaded_values import check_crash_and_restore
from tests.support.s3 import KEY, SECRET, S3Server


@pytest.fixture
def bucket(s3: S3Server) -> Iterator[S3Bucket]:
    bucket = S3Bucket.at(s3.new_url())
    yield bucket
    bucket.close()


def events(bucket: S3Bucket) -> Any:
    """Returns boto3's event hooks, which can modify requests."""
    return bucket._connection._connected().meta.events


# --- safety ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("header", ["If-None-Match", "If-Match"])
def test_a_server_that_ignores_conditions_is_rejected(bucket: S3Bucket, header: str) -> None:
    def leave_out(params: dict[str, Any], **_: object) -> None:
        params["headers"].pop(header, None)

    bucket.prepare()
    events(bucket).register("before-call.s3.PutObject", leave_out)
    with pytest.raises(StoreUnavailable, match="as S3 does") as caught:
        bucket.prepare()
    assert caught.value.reason == "no_conditions"
    assert bucket.names("") == []


def test_a_server_with_non_atomic_conditional_writes_is_rejected(bucket: S3Bucket) -> None:
    """SeaweedFS before 4.18 honours the condition only for sequential writes."""
    together = threading.Barrier(s3_module.CONCURRENCY, timeout=30)

    def leave_out_together(params: dict[str, Any], **_: object) -> None:
        if params["headers"].pop("If-None-Match", None):
            together.wait()

    events(bucket).register("before-call.s3.PutObject", leave_out_together)
    with pytest.raises(StoreUnavailable, match="as S3 does"):
        bucket.prepare()


@pytest.mark.parametrize("breaks_conditions", [True, False])
def test_conditions_are_tested_again_once_versioning_is_enabled(bucket, breaks_conditions):
    def leave_out(params, **_):
        params["headers"].pop("If-Match", None)

    bucket.prepare()
    bucket.swap("register", b"1", None)
    events(bucket).register("after-call.s3", lambda parsed, **_: parsed.update(VersionId="v1"))
    version = bucket.load("register").version
    if breaks_conditions:
        events(bucket).register("before-call.s3.PutObject", leave_out)
        for _ in range(2):
            with pytest.raises(StoreUnavailable, match="versioning"):
                bucket.swap("register", b"2", version)
    else:
        bucket.swap("register", b"2", version)
    assert bucket.read("register") == (b"1" if breaks_conditions else b"2")


def respond(status, code):
    body = f"<Error><Code>{code}</Code></Error>".encode()
    return AWSResponse("", status, {}, SimpleNamespace(stream=lambda: [body]))


@pytest.mark.parametrize(
    ("status", "code"), [(429, "TooManyRequests"), (503, "SlowDown"), (400, "RequestTimeout")]
)
def test_conditional_write_that_had_no_effect_is_retried(bucket, status, code):
    failures = [respond(status, code) for _ in range(2)]
    events(bucket).register("before-send.s3.PutObject", lambda **_: failures.pop() if failures else None)
    assert bucket.swap("register", b"1", None) is not None
    assert not failures


def test_server_that_matches_no_etag_is_rejected_by_name(bucket):
    version = bucket.swap("register", b"1", None)

    def reject(request, **_):
        return respond(412, "PreconditionFailed") if "If-Match" in request.headers else None

    events(bucket).register("before-send.s3.PutObject", reject)
    with pytest.raises(StoreUnavailable, match="as S3 does"):
        bucket.swap("register", b"2", version)


def drop_responses(request: Any, **_: object) -> None:
    URLLib3Session().send(request)
    raise ReadTimeoutError(endpoint_url=request.url)


def test_a_write_with_a_lost_response_is_not_mistaken_for_a_conflict(bucket: S3Bucket) -> None:
    seen = set()

    def lose_the_first(request: Any, **_: object) -> None:
        if request.url not in seen:
            seen.add(request.url)
            drop_responses(request)

    events(bucket).register("before-send.s3.PutObject", lose_the_first)
    bucket.create("claim", b"mine")
    assert bucket.swap("register", b"mine", None) == bucket.load("register").version
    assert (bucket.read("claim"), bucket.read("register")) == (b"mine", b"mine")


def test_idempotent_requests_survive_a_lost_response(bucket: S3Bucket) -> None:
    left = ["once"]

    def lose_one(request: Any, **_: object) -> None:
        if left:
            left.pop()
            drop_responses(request)

    events(bucket).register("before-send.s3.PutObject", lose_one)
    bucket.write([("a", b"1")])
    assert (left, bucket.read("a")) == ([], b"1")


def test_a_damaged_object_is_returned_so_that_damage_can_be_reported(bucket: S3Bucket) -> None:
    def give_another_checksum(request: Any, **_: object) -> Any:
        response = URLLib3Session().send(request)
        response.headers["x-amz-checksum-crc32"] = "AAAAAA=="
        return response

    bucket.write([("chunk", b"rot")])
    events(bucket).register("before-send.s3.GetObject", give_another_checksum)
    assert bucket.read("chunk") == b"rot"


def test_transfers_are_concurrent_with_bounded_memory(bucket: S3Bucket) -> None:
    taken = stored = most = 0

    def count(**_: object) -> None:
        nonlocal stored
        stored += 1

    def objects() -> Iterator[tuple[str, bytes]]:
        nonlocal taken, most
        for number in range(20):
            taken += 1
            most = max(most, taken - stored)
            yield f"{number:02}", b"x" * 100_000

    events(bucket).register("after-call.s3.PutObject", count)
    bucket.write(objects())
    assert 1 < most <= s3_module.CONCURRENCY + 1
    assert len(bucket.names("")) == 20


def test_a_nested_store_is_not_listed(s3: S3Server) -> None:
    url = s3.new_url()
    outer, inner, beside = (open_bucket(url + end, {}) for end in ("", "/prod", "0"))
    for store in (inner, beside):
        store.create("other", b"")
    assert outer.names("") == []
    outer.create("own", b"")
    assert (outer.names(""), inner.names("")) == (["own"], ["other"])


def test_a_long_listing_has_every_page(bucket: S3Bucket) -> None:
    def take_small_pages(params: dict[str, Any], **_: object) -> None:
        pages.append(params.setdefault("MaxKeys", 3))

    pages: list[int] = []
    names = [str(number) for number in range(8)]
    bucket.write((name, b"") for name in names)
    events(bucket).register("before-parameter-build.s3.ListObjectsV2", take_small_pages)
    assert (bucket.names(""), pages) == (names, [3, 3, 3])


# --- settings ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "reason", "advice"),
    [
        ({"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, "wrong_key", "doesn't accept these credentials"),
        ({"AWS_ACCESS_KEY_ID": ""}, "wrong_key", "aws sts get-caller-identity"),
        ({"AWS_PROFILE": "nobody"}, "wrong_key", "ProfileNotFound"),
        ({"AWS_ENDPOINT_URL": "http://me:wrong-secret@127.0.0.1:1"}, "unreachable", "AWS_ENDPOINT_URL"),
        ({"AWS_ENDPOINT_URL": "wrong-secret"}, "no_endpoint", "AWS_ENDPOINT_URL"),
    ],
)
def test_each_wrong_setting_is_named_without_a_secret(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, settings: dict[str, str], reason: str, advice: str
) -> None:
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    bucket = S3Bucket.at(s3.new_url())
    with pytest.raises(StoreUnavailable, match=advice) as caught:
        bucket.load("store")
    assert caught.value.reason == reason
    assert "wrong-secret" not in str(caught.value)


def test_tls_needs_the_ca_and_no_more(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3.tls_endpoint)
    with pytest.raises(StoreUnavailable, match="AWS_CA_BUNDLE"):
        S3Bucket.at(s3.new_url()).load("store")
    monkeypatch.setenv("AWS_CA_BUNDLE", os.fspath(s3.ca))
    bucket = S3Bucket.at(s3.new_url())
    data = os.urandom(3_000_000)
    bucket.write([("chunk", data)])
    version = bucket.swap("register", b"1", None)
    assert bucket.swap("register", b"2", version) is not None
    assert (bucket.read("chunk"), bucket.read("register")) == (data, b"2")


def test_the_log_has_no_session_token(s3: S3Server) -> None:
    """Runs in a new process, because logging is configured per process."""
    program = """
import sys
from raftkv.backup.buckets.s3 import S3Bucket
from raftkv.errors import StoreUnavailable
from raftkv.server.logs import configure_log
configure_log("text", "debug", "n1", sys.stdout)
try:
    S3Bucket.at(sys.argv[1]).load("store")
except StoreUnavailable as error:
    print(error)
"""
    environment = {**os.environ, "AWS_SESSION_TOKEN": "a-session-token"}
    result = subprocess.run(
        [sys.executable, "-c", program, s3.new_url()],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    assert "a-session-token" not in result.stdout + result.stderr


def test_a_bucket_that_is_missing_is_named(s3: S3Server) -> None:
    with pytest.raises(StoreUnavailable, match="aws s3 mb s3://no-such-bucket"):
        S3Bucket("no-such-bucket").load("store")


def test_renewed_credentials_are_found(s3: S3Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file = tmp_path / "credentials"

    def write(secret: str) -> None:
        file.write_text(f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = {secret}\n")

    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.fspath(file))
    bucket = S3Bucket.at(s3.new_url())
    write("expired")
    with pytest.raises(StoreUnavailable):
        bucket.load("store")
    write(SECRET)
    assert bucket.load("store") is None


def test_doctor_passes_a_healthy_store(s3: S3Server) -> None:
    result = CliRunner().invoke(cli, ["doctor", "--snapshots", s3.new_url()])
    assert (result.exit_code, "no snapshot yet" in result.stdout) == (0, True), result.stdout


def test_doctor_fails_a_bucket_whose_lifecycle_rule_deletes_objects(s3: S3Server, monkeypatch) -> None:
    rule = {"ID": "thirty-days", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 30}}
    monkeypatch.setattr(
        S3Bucket, "_setting", lambda *_: {"Rules": [rule]}
    )  # The bucket is shared by all tests.
    result = CliRunner().invoke(cli, ["doctor", "--snapshots", s3.new_url()])
    assert (result.exit_code, "rule 'thirty-days' deletes objects after 30 days" in result.stdout) == (
        1,
        True,
    )


def test_without_boto3_the_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "raftkv.backup.buckets.s3")
    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(ConfigError, match=r"boto3.*pip install '\.\[s3\]'"):
        open_bucket("s3://raftkv/prod", {})


@pytest.mark.parametrize(
    "url",
    [
        "s3://",
        "s3://Upper",
        "s3://b",
        "s3://key:secret@raftkv/prod",
        "s3://raftkv/a?key=secret",
        "s3://raftkv/a//b",
    ],
)
def test_an_invalid_url_is_rejected_and_not_echoed(url: str) -> None:
    with pytest.raises(ConfigError, match="s3://BUCKET/PREFIX") as caught:
        open_bucket(url, {})
    assert "secret" not in str(caught.value)


def test_a_url_round_trips() -> None:
    for url in ("s3://raftkv", "s3://raftkv/prod", "s3://my.bucket/a/b_c-1.x"):
        assert open_bucket(url, {}).url == open_bucket(url + "/", {}).url == url


def test_values_in_the_store_survive_a_crash_and_a_restore(tmp_path: Path, s3: S3Server) -> None:
    check_crash_and_restore(tmp_path, s3.new_url())
