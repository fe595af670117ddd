"""Each kind of store turns its errors into a reason and advice. No server produces all of these on demand."""

from __future__ import annotations

import base64
import errno
import fcntl
import io
import os
import threading
from types import SimpleNamespace

import pytest
from botocore import exceptions

from raftkv.backup.buckets import directory, rados, s3
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.buckets.encrypted import EncryptedBucket
from raftkv.backup.buckets.rados import Location
from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.shipping.worker import Failures
from raftkv.errors import ConfigError, SnapshotDamaged, StoreUnavailable
from raftkv.storage.encryption import PIECE_BYTES
from tests.sim.bucket import MemoryBucket
from tests.unit.backup.buckets.refusals import refusal

URL = "http://127.0.0.1"


class FailingClient:
    """Stands in for boto3's client. Its first request fails."""

    def __init__(self, error: Exception) -> None:
        self._errors = [error]

    def put_object(self, **_: object) -> dict[str, str]:
        if self._errors:
            raise self._errors.pop()
        return {"ETag": "version"}


@pytest.mark.parametrize(
    ("error", "reason", "advice", "retried"),
    [
        (exceptions.SSLError(endpoint_url=URL, error=""), "bad_certificate", "AWS_CA_BUNDLE", "never"),
        (exceptions.ReadTimeoutError(endpoint_url=URL), "timed_out", "[ReadTimeoutError]", "always"),
        (exceptions.ConnectTimeoutError(endpoint_url=URL), "timed_out", "in time", "never"),
        (exceptions.EndpointConnectionError(endpoint_url=URL), "unreachable", "AWS_ENDPOINT_URL", "always"),
        (exceptions.NoCredentialsError(), "wrong_key", "get-caller-identity", "never"),
        (RuntimeError("the refreshed credentials are still expired"), "wrong_key", "expired", "never"),
        (refusal(403, "ExpiredToken"), "wrong_key", "expired [ExpiredToken]", "never"),
        (refusal(403, "QuotaExceeded"), "full", "--backup-window", "never"),
        (refusal(404, "NoSuchBucket"), "no_bucket", "aws s3 mb s3://backups`", "never"),
        (refusal(403), "refused", "s3:ListBucket", "never"),
        (refusal(409), "contended", "other writers", "always"),
        (refusal(429), "busy", "throttling", "always"),
        (refusal(503, "SlowDown"), "busy", "throttling", "always"),
        (refusal(500), "timed_out", "status 500", "always"),
        (refusal(408), "error", "status 408", "always"),
        (refusal(400, "RequestTimeout"), "error", "status 400", "always"),
        (
            exceptions.IncompleteReadError(actual_bytes=1, expected_bytes=2),
            "timed_out",
            "broke",
            "always",
        ),
        (exceptions.SSLError(endpoint_url=URL, error="EOF occurred"), "timed_out", "broke", "always"),
        (exceptions.ProxyConnectionError(proxy_url=URL), "unreachable", "proxy", "always"),
        (refusal(507, "InsufficientCapacity"), "full", "--backup-window", "never"),
        (refusal(400, "XMinioAdminBucketQuotaExceeded"), "full", "--backup-window", "never"),
        (refusal(400, "BadDigest"), "error", "intact", "always"),
        (refusal(403, "RequestTimeTooSkewed"), "clock", "clock", "never"),
        (refusal(403, "InvalidObjectState"), "io", "lifecycle rule", "never"),
        (refusal(403, "UserSuspended"), "suspended", "administrator", "never"),
        (refusal(301, "PermanentRedirect"), "wrong_region", "AWS_DEFAULT_REGION", "never"),
        (refusal(501, "NotImplemented"), "error", "status 501", "never"),
        (refusal(499), "error", "status 499", "never"),
        (exceptions.ClientError({}, ""), "error", "status 0 [no code]", "never"),
    ],
)
def test_an_s3_error_is_explained_and_is_retried_only_if_that_can_help(
    monkeypatch: pytest.MonkeyPatch, error: Exception, reason: str, advice: str, retried: str
) -> None:
    def attempt(*, conditional: bool) -> StoreUnavailable | None:
        bucket = s3.S3Bucket.at("s3://backups/prefix")
        bucket._connection._clients[1] = FailingClient(error)
        try:
            bucket.create("name", b"") if conditional else bucket.write([("name", b"")])
        except StoreUnavailable as failure:
            is_about_settings = reason in (
                "wrong_key",
                "refused",
                "suspended",
                "wrong_region",
                "bad_certificate",
            )
            assert (not bucket._connection._clients) == is_about_settings
            return failure
        return None

    monkeypatch.setattr(s3, "PAUSE_S", 0)
    assert (attempt(conditional=True) is None) == (retried == "always")
    assert (attempt(conditional=False) is None) == (retried != "never")
    monkeypatch.setattr(s3, "RETRY_S", -1)
    failure = attempt(conditional=False)
    assert (failure.reason, advice in str(failure)) == (reason, True)
    assert str(failure).startswith("s3://backups/prefix: ")


EXPIRED = (
    '{"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "hidden", "Expiration": "2001-01-01T00:00:00Z"}'
)


@pytest.mark.parametrize("output", [EXPIRED, EXPIRED.replace("2001", "hidden"), "hidden", "[]", None])
def test_a_credential_program_that_fails_makes_the_store_unavailable(tmp_path, monkeypatch, output) -> None:
    (tmp_path / "output").write_text(output or "")
    program = f"cat {tmp_path}/output" if output else tmp_path / "missing"
    (tmp_path / "config").write_text(f"[default]\nregion = us-east-1\ncredential_process = {program}\n")
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", f"{tmp_path}/config")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", f"{tmp_path}/missing")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setattr("botocore.httpsession.URLLib3Session.send", lambda *_: pytest.fail("it was sent"))

    with pytest.raises(StoreUnavailable, match="credentials have expired or can't be obtained") as caught:
        s3.S3Bucket.at("s3://backups").load("name")

    assert (caught.value.reason, "hidden" in str(caught.value)) == ("wrong_key", False)


class RestartingServer:
    """Stands in for boto3's client and for the clock. It refuses connections until `back_at`."""

    def __init__(self, bucket: s3.S3Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.back_at = 100.0, 0.0
        bucket._connection._clients[1] = self
        monkeypatch.setattr(s3, "time", self)

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def put_object(self, **_: object) -> dict[str, object]:
        if self.now < self.back_at:
            raise exceptions.EndpointConnectionError(endpoint_url=URL)
        return {"ETag": "version", "Body": io.BytesIO(b"data")}

    get_object = put_object


def test_s3_requests_wait_for_a_restart_and_only_uploads_wait_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = s3.S3Bucket.at("s3://backups")
    server = RestartingServer(bucket, monkeypatch)
    for _ in range(4):  # Each restart has its own allowance.
        server.back_at = server.now + 1
        assert bucket.read("name") == b"data"

    began = server.now
    server.back_at = began + 10
    for _ in range(5):  # The later ones fail at once, so that their callers turn to the mirror.
        with pytest.raises(StoreUnavailable, match="no connection"):
            bucket.read("name")
    assert server.now <= began + s3.RESTART_S
    bucket.create("name", b"data")
    assert server.now >= server.back_at


def test_the_pause_between_attempts_at_s3_doubles(monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = s3.S3Bucket.at("s3://backups")
    server = RestartingServer(bucket, monkeypatch)
    began, server.back_at = server.now, server.now + 8 * s3.PAUSE_S

    bucket.create("name", b"data")

    assert server.now - began == pytest.approx((1 + 2 + 4 + 8) * s3.PAUSE_S)


def test_a_large_upload_to_s3_gets_longer_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    timeouts = []

    def client(_: str, config) -> FailingClient:
        timeouts.append((config.connect_timeout, config.read_timeout))
        return SimpleNamespace(put_object=lambda **_: {"ETag": "version"})

    monkeypatch.setattr(s3.boto3.session, "Session", lambda **_: SimpleNamespace(client=client))
    bucket = s3.S3Bucket.at("s3://backups")
    for size in (100, 200, 2 << 20):
        bucket.create("name", bytes(size))

    assert timeouts == [(s3.CONNECT_S, s3.RESPONSE_S), (9 * s3.CONNECT_S, 9 * s3.RESPONSE_S)]


@pytest.mark.parametrize(
    ("code", "text", "reason", "advice"),
    [
        (errno.ETIMEDOUT, "", "timed_out", "`ceph -s`"),
        (errno.ENOSPC, "", "full", "pool backups is full"),
        (errno.EDQUOT, "", "full", "pool backups is full"),
        (errno.EOPNOTSUPP, "writing", "erasure_coded", "replicated pool"),
        (errno.EOPNOTSUPP, "", "wrong_key", "ceph auth get"),
        (errno.ENOENT, "writing", "no_pool", "ceph osd pool create backups"),
        (errno.ESHUTDOWN, "writing", "blocklisted", "ceph osd blocklist ls"),
        (errno.EMSGSIZE, "writing", "too_large", "osd_max_write_size"),
        (errno.EINVAL, "", "no_conf", "malformed"),
        (errno.EPERM, "", "no_caps", "`ceph auth caps` replaces all capabilities"),
        (errno.EACCES, "", "wrong_key", "keyring: as /etc/ceph/ceph.conf says"),
        (errno.ENOENT, "error opening pool", "no_pool", "ceph osd pool create backups"),
        (errno.ENOENT, "", "no_conf", "/etc/ceph/ceph.conf or its keyring"),
        (errno.EIO, "", "bad_keyring", "keyring can't be read"),
        (errno.EBUSY, "", "error", f"error {errno.EBUSY}"),
    ],
)
def test_a_ceph_error_is_explained(code: int, text: str, reason: str, advice: str) -> None:
    found, message, reconnects = rados.explain(
        OSError(code, text), Location("backups"), connecting=text != "writing"
    )

    assert (found, advice in message) == (reason, True)
    assert reconnects == (reason not in ("full", "too_large"))


def test_advice_about_ceph_names_the_configured_namespace_and_files() -> None:
    location = Location("backups", "prod", conf="/my.conf", keyring="/my.keyring")

    for code, name in (
        (errno.EPERM, "namespace prod"),
        (errno.ENOENT, "/my.conf"),
        (errno.EIO, "/my.keyring"),
    ):
        assert name in rados.explain(OSError(code, ""), location)[1]


@pytest.mark.parametrize(
    ("url", "environment", "expected"),
    [
        ("rados://pool", {}, Location("pool")),
        ("rados://a%20pool/X%20X/", {}, Location("a pool", "X X")),
        ("rados://pool?user=client.me&conf=/c&keyring=/k", {}, Location("pool", "", "/c", "/k", "me")),
        (
            "rados://pool?conf=/url",
            {"RAFTKV_CEPH_CONF": "/c", "RAFTKV_CEPH_KEYRING": "/k", "RAFTKV_CEPH_USER": "me"},
            Location("pool", "", "/url", "/k", "me"),
        ),
    ],
)
def test_options_of_a_rados_url_outrank_the_environment(
    url: str, environment: dict, expected: Location
) -> None:
    assert Location.parse(url, environment) == expected


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("/backups", "must be file:///ABSOLUTE/PATH"),
        ("file://backups", "must be file:///ABSOLUTE/PATH"),
        ("rados:///namespace", "not of the form"),
        ("rados://pool/a/b", "not of the form"),
        ("rados://pool?key=1&other=2", "unknown option 'key'"),
        ("s3://", "not of the form"),
        ("s3://backups--use1-az4--x-s3/prod", "directory bucket .* not supported"),
    ],
)
def test_a_wrong_store_url_is_rejected_with_the_right_form(url: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        open_bucket(url, {})


@pytest.fixture
def bucket(tmp_path) -> DirectoryBucket:
    bucket = DirectoryBucket(tmp_path)
    bucket.prepare()
    return bucket


@pytest.mark.parametrize(
    ("code", "reason", "advice"),
    [
        (errno.ENOSPC, "full", "free some space"),
        (errno.EDQUOT, "full", "free some space"),
        (errno.EACCES, "refused", "mounted and writable"),
        (errno.EIO, "io", "mounted and writable"),
    ],
)
def test_a_failed_write_to_a_directory_is_explained_and_leaves_no_file(
    bucket: DirectoryBucket, tmp_path, monkeypatch: pytest.MonkeyPatch, code: int, reason: str, advice: str
) -> None:
    def fail(_: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(StoreUnavailable, match=advice) as raised:
        bucket.write([("name", b"data")])

    assert (raised.value.reason, os.listdir(tmp_path / "objects")) == (reason, [])


def test_a_process_that_hangs_with_the_lock_is_reported(
    bucket: DirectoryBucket, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(directory, "LOCK_WAIT_S", 0.001)
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        with pytest.raises(StoreUnavailable, match="another process has held") as raised:
            bucket.swap("name", b"data", None)

    assert (raised.value.reason, bucket.load("name")) == ("locked", None)


def test_a_temporary_file_of_a_crashed_writer_is_hidden_harmless_and_removed(bucket, tmp_path) -> None:
    (tmp_path / "objects" / "name.tmp").write_bytes(b"partial")
    bucket.write([("name", b"data")])

    assert (bucket.names(""), bucket.read("name")) == (["name"], b"data")
    assert (tmp_path / "objects" / "name.tmp").read_bytes() == b"partial", "its writer may be alive"
    assert (tmp_path / "objects" / "name").stat().st_mode & 0o777 == 0o600
    bucket.remove(["name"])
    assert os.listdir(tmp_path / "objects") == []


@pytest.mark.parametrize("content", [b"", b"[]", b"{}", b'{"generation": 1, "entries": {"key": 1}}'])
def test_a_damaged_index_of_format_1_is_not_taken_for_an_empty_one(bucket, tmp_path, content: bytes) -> None:
    (tmp_path / "index").write_bytes(content)

    with pytest.raises(SnapshotDamaged, match="not an index of snapshots"):
        bucket.index_of_format_1()


def test_the_backoff_doubles_and_each_kind_of_failure_is_reported_once() -> None:
    reports = []
    failures = Failures(
        "file:///store", (1, 5), lambda delay_s, error: reports.append((delay_s, error.reason))
    )
    full = StoreUnavailable("it is full", reason="full")

    assert [failures.add(error) for error in (full, full, KeyError("bug"), KeyError("bug"))] == [1, 2, 4, 5]
    assert failures.describe() == "file:///store: KeyError: 'bug'"
    failures.clear()
    assert (failures.describe(), failures.add(full), failures.total, failures.in_row) == ("", 1, 5, 1)
    assert reports == [(1, "full"), (4, "error"), (1, "full")]


@pytest.mark.parametrize("template", ["[client.raftkv]\n\tkey = {}\n", "{}\n"], ids=["keyring", "bare key"])
@pytest.mark.parametrize(("key_type", "is_named"), [(1, False), (2, True)])
def test_a_key_type_that_librados_does_not_know_is_named(tmp_path, template, key_type, is_named) -> None:
    keyring = tmp_path / "keyring"
    keyring.write_text(template.format(base64.b64encode(bytes([key_type]) + bytes(43)).decode()))
    error, location = OSError(errno.EIO, "error"), Location("raftkv", keyring=str(keyring))

    assert ("aes256k" in rados.explain(error, location)[1]) == is_named
    assert rados.explain(error, location, connecting=False)[0] == "io"


def test_a_directory_store_empties_the_drives_cache_where_fsync_does_not(tmp_path, monkeypatch) -> None:
    commands = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda _, command: commands.append(command))
    (tmp_path / "objects").mkdir()

    DirectoryBucket(tmp_path).write([("name", b"data")])

    assert commands == [51, 51]  # the file and its directory


@pytest.mark.parametrize("matches", ['"{}"', "{}"], ids=["as S3 does", "only without quotes"])
def test_a_register_in_s3_is_swapped_with_the_form_of_etag_that_the_server_matches(matches: str) -> None:
    versions, lock = {}, threading.Lock()

    def put_object(Key: str, IfMatch: str | None = None, **_: object) -> dict[str, str]:
        with lock:
            if IfMatch != (matches.format(versions[Key]) if Key in versions else None):
                raise refusal(412, "PreconditionFailed")
            versions[Key] = versions.get(Key, 0) + 1
            return {"ETag": f'"{versions[Key]}"'}

    bucket = s3.S3Bucket.at("s3://backups")
    bucket._connection._clients[1] = SimpleNamespace(
        put_object=put_object,
        get_object=lambda Key, **_: {"ETag": f'"{versions[Key]}"', "Body": io.BytesIO()},
        delete_object=lambda Key, **_: versions.pop(Key),
    )

    first = bucket.swap("register", b"", None)
    assert [bucket.swap("register", b"", first) for _ in range(2)] == ['"2"', None]
    assert list(versions) == ["register"]

    matches = "nothing, as in radosgw 16 once versioning is on"
    with pytest.raises(StoreUnavailable, match="versioning"):
        bucket.swap("register", b"", '"2"')


def test_a_read_that_overlaps_a_change_of_the_key_succeeds(monkeypatch) -> None:
    stored, old, new, data = MemoryBucket(), b"o" * 32, b"n" * 32, os.urandom(3 * PIECE_BYTES)
    EncryptedBucket(stored, [old]).write([("name", data)])
    bucket = EncryptedBucket(stored, [new, old])

    def read_and_rekey(*arguments: object) -> bytes:
        monkeypatch.undo()
        header = stored.read(*arguments)
        assert bucket.rekey("name")
        return header

    monkeypatch.setattr(stored, "read", read_and_rekey)
    assert bucket.read("name", 2 * PIECE_BYTES, 9) == data[2 * PIECE_BYTES :][:9]
