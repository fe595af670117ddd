"""A `Bucket` in S3, or an S3-compatible server: `s3://bucket/prefix`. The only file that imports `boto3`.

    <prefix>/<name>    one object per name. The version of a register is its ETag

Safety rests on conditional writes: `If-None-Match: *` writes only a new name, `If-Match: ETAG` only
over that version. Some servers get them wrong, so `prepare` tests them for each new store. SeaweedFS
before 4.18 lets concurrent writes all succeed. MinIO of January 2025 ignores `If-Match` for a new name.
Ceph's gateway (radosgw 16.2) sends ETags in quotes but matches them only without, so `prepare` also finds out
which form the server needs. radosgw 16 and 20 mishandle conditions in a bucket with versioning, which can be
enabled at any time. So the test is repeated once a response shows that objects have versions.

Credentials, region, endpoint and CA come from the standard AWS configuration, never from the URL.

This module replaces two features of boto3:

- Retries. After a write without a response, boto3 would send it again, fail the condition because of its own
  first attempt, and report a conflict. This module reads the object back to see if that attempt succeeded.
- Messages. boto3's own can contain the endpoint's URL with a password, or what a credential program printed.
  Only the server's explanation is passed on.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple, Self, TypeVar

import boto3
import botocore.session
from botocore.config import Config
from botocore.exceptions import ClientError
from botocore.loaders import create_loader

from raftkv.backup.buckets.bucket import CONCURRENCY, Register, run_concurrently
from raftkv.backup.buckets.progress import Abandoned, read_stream
from raftkv.backup.buckets.s3_url import parse_s3_url
from raftkv.backup.buckets.timeouts import AdaptiveTimeout
from raftkv.errors import SnapshotMissing, StoreUnavailable

T = TypeVar("T")

# Each loader caches about 25 MiB of AWS's service descriptions, and a restore opens its store several times.
_LOADER: Final = create_loader()

# These add up to less than 30 s, after which the status reports the store as hung. The first two limit each
# wait on the socket. They are multiplied for a large upload, because the kernel buffers megabytes of it,
# which must be sent before a response can come.
CONNECT_S: Final = 3.0
RESPONSE_S: Final = 10.0
RETRY_S: Final = 15.0  # no new attempt after this time
PAUSE_S: Final = 0.1  # The initial backoff, which doubles with each attempt.
# A server that restarts refuses connections for a moment. Reads wait only this long for it, counted from its
# first refusal, because they may fall back to the mirror.
RESTART_S: Final = 3.0
# A denial by AWS names the role, the action, the resource and the policy.
EXPLANATION_LENGTH_MAX: Final = 600


# NoSuchKey is the response to If-Match on a missing object.
_PRECONDITION_CODES: Final = frozenset({"PreconditionFailed", "NoSuchKey"})
_PROBE: Final = "raftkv.check."  # begins the name of the object with which `prepare` tests a server

Rule = Mapping[str, Any]

# Objects in these storage classes can't be read until they are restored.
_ARCHIVES: Final = frozenset({"GLACIER", "DEEP_ARCHIVE"})


class Findings(NamedTuple):
    """What is wrong with a bucket's settings."""

    harmful_rules: list[str]  # describes the lifecycle rules that would destroy the store
    keeps_old_versions: bool  # only checked if no rule is harmful


class S3Bucket:
    """Maps each operation of a bucket to S3's requests. Several threads may call it at once."""

    def __init__(self, bucket: str, prefix: str = "") -> None:
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""
        self._connection = _Connection(self.url, bucket)
        self._timeouts = AdaptiveTimeout(RESPONSE_S)
        self._bare_etags = False  # whether If-Match needs ETags without quotes
        self._has_seen_versions = False
        self._is_safe_with_versions = False

    @classmethod
    def at(cls, url: str) -> Self:
        return cls(*parse_s3_url(url))

    @property
    def url(self) -> str:
        return f"s3://{self._bucket}/{self._prefix}".rstrip("/")

    def close(self) -> None:
        self._connection.close()

    def prepare(self) -> None:
        """Probes the server's conditional writes, and raises StoreUnavailable if they are not safe. It does
        not create the bucket: an administrator does."""
        has_versions = self._has_seen_versions
        for bare_etags in (False, True):
            if self._probe(bare_etags):
                self._bare_etags, self._is_safe_with_versions = bare_etags, has_versions
                return
        raise self._unsafe_conditions()

    def _probe(self, bare_etags: bool) -> bool:
        """Returns whether a write with the current ETag in this form succeeds. Raises StoreUnavailable if the
        server accepts a write whose condition is false."""
        name = _PROBE + secrets.token_hex(4)
        put = partial(self._put_if, name, bare_etags=bare_etags)
        wrong_etag = f'"{"0" * 32}"'
        try:
            if put(b"", wrong_etag) is not None:  # No ETag may match an object that doesn't exist.
                raise self._unsafe_conditions()
            # Of several writers that create the object at once, exactly one may succeed.
            created = run_concurrently(partial(put, b"%d" % number, None) for number in range(CONCURRENCY))
            winners = [version for version in created if version is not None]
            current = self.load(name)
            if current is None or len(winners) != 1:
                raise self._unsafe_conditions()
            if put(b"", wrong_etag) is not None:
                raise self._unsafe_conditions()
            return put(b"", current.version) is not None
        finally:
            self.remove([name])

    def _unsafe_conditions(self) -> StoreUnavailable:
        return StoreUnavailable(
            f"{self.url}: the server doesn't honor If-None-Match and If-Match as S3 does, so two leaders "
            "could destroy each other's backup there. radosgw does that in a bucket with versioning: move "
            "to a bucket without it. Otherwise upgrade the server, or use another one",
            reason="no_conditions",
        )

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        run_concurrently(partial(self._put, name, data) for name, data in objects)

    def create(self, name: str, data: bytes) -> None:
        if self.swap(name, data, None) is None:
            raise FileExistsError(f"object {name} already exists in {self.url}")

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        if size == 0:
            return b""
        last = "" if size is None else offset + size - 1
        options = {"Range": f"bytes={offset}-{last}"} if offset or size else {}
        try:
            register = self._get(name, **options)
        except StoreUnavailable as error:
            if _status(error.__cause__) == HTTPStatus.INTERNAL_SERVER_ERROR:
                # A read has no effect, so its outcome is not unknown. This is how a server reports an
                # unreadable object.
                raise StoreUnavailable(str(error), reason="io") from error
            raise
        if register is None:
            raise SnapshotMissing(f"there is no {name!r} in {self.url}")
        return register.data

    def remove(self, names: Iterable[str]) -> None:
        def delete(name: str) -> None:
            self._connection.request(
                lambda s3: s3.delete_object(Bucket=self._bucket, Key=self._prefix + name)
            )

        run_concurrently(partial(delete, name) for name in names)

    def names(self, prefix: str) -> list[str]:
        """The delimiter leaves out other stores whose prefix begins with this one's."""

        def pages(s3: Any) -> list[str]:
            listing = s3.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=self._prefix + prefix, Delimiter="/"
            )
            return [entry["Key"] for page in listing for entry in page.get("Contents", ())]

        return sorted(key.removeprefix(self._prefix) for key in self._connection.request(pages))

    def load(self, name: str) -> Register | None:
        return self._get(name)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        """A rejection counts as a conflict only if the register really has another version. Otherwise the
        server needs the other form of ETag, or its conditions have stopped working."""
        for is_retry in (False, True):
            if is_retry or (self._has_seen_versions and not self._is_safe_with_versions):
                self.prepare()
            written = self._put_if(name, data, version, bare_etags=self._bare_etags)
            if written is not None or version is None:
                return written
            if (current := self.load(name)) is None or current.version != version:
                return None
        raise self._unsafe_conditions()

    def check_settings(self) -> Findings:
        """Reads lifecycle and versioning. Raises StoreUnavailable, also if the credentials forbid that."""
        lifecycle = self._setting(lambda s3: s3.get_bucket_lifecycle_configuration(Bucket=self._bucket))
        rules = lifecycle.get("Rules", [])
        if harmful := list(harmful_rules(rules, self._prefix)):
            return Findings(harmful, keeps_old_versions=False)
        versioning = self._setting(lambda s3: s3.get_bucket_versioning(Bucket=self._bucket))
        return Findings([], keeps_old_versions(versioning.get("Status", ""), rules, self._prefix))

    def _setting(self, get: Callable[[Any], Mapping[str, Any]]) -> Mapping[str, Any]:
        """Returns a setting of the bucket, or {} if it is not set or the server has no such feature."""

        def get_if_set(s3: Any) -> Mapping[str, Any]:
            try:
                return get(s3)
            except ClientError as error:
                if _status(error) in (HTTPStatus.NOT_FOUND, HTTPStatus.NOT_IMPLEMENTED):
                    return {}
                raise

        return self._connection.request(get_if_set)

    def index_of_format_1(self) -> Mapping[str, bytes]:
        return {}  # the first release did not support S3

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        return False

    def _get(self, name: str, **options: str) -> Register | None:
        def get(s3: Any) -> Register | None:
            try:
                response = s3.get_object(Bucket=self._bucket, Key=self._prefix + name, **options)
                with closing(response["Body"]) as body:
                    return Register(self._etag_of(response), read_stream(body.read))
            except ClientError as error:
                match _code(error):
                    case "NoSuchKey":
                        return None
                    case "InvalidRange":  # it begins at the end of the object, or after it
                        return Register(version="", data=b"")
                raise

        return self._connection.request(get)

    def _etag_of(self, response: Mapping[str, Any]) -> str:
        """Also notes whether the bucket has versioning, which takes no extra request or permission."""
        if response.get("VersionId"):
            self._has_seen_versions = True
        return str(response["ETag"])

    def _put_if(self, name: str, data: bytes, version: str | None, *, bare_etags: bool) -> str | None:
        """Writes only over `version`, or, if that is None, only if the object doesn't exist."""
        try:
            if version is None:
                return self._put(name, data, IfNoneMatch="*")
            return self._put(name, data, IfMatch=version.strip('"') if bare_etags else version)
        except StoreUnavailable as error:
            if _status(error.__cause__) != HTTPStatus.NOT_IMPLEMENTED:
                raise
            raise StoreUnavailable(
                f"{self.url}: the service does not support conditional writes (status 501 for If-None-Match "
                "or If-Match), without which two leaders could destroy each other's backup. Use another "
                "service",
                reason="no_conditions",
            ) from error

    def _put(self, name: str, data: bytes, **condition: str) -> str | None:
        """Returns the new version, or None if the condition isn't met."""
        digest = base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()

        def put(s3: Any) -> str | None:
            try:
                response = s3.put_object(
                    Bucket=self._bucket, Key=self._prefix + name, Body=data, ContentMD5=digest, **condition
                )
                return self._etag_of(response)
            except ClientError as error:
                if condition and _code(error) in _PRECONDITION_CODES:
                    return None
                raise

        unknown_outcomes: list[Exception] = []
        with self._timeouts.transfer(len(data)) as factor:
            version = self._connection.request(
                put, on_unknown_outcome=unknown_outcomes.append, is_upload=True, factor=factor
            )
        if version is not None or not unknown_outcomes:
            return version
        # The condition may have failed only because an earlier attempt has succeeded.
        current = self.load(name)
        if current is not None and current.data == data:
            return current.version
        if name.startswith(_PROBE):  # Nothing overwrites a probe, so the earlier attempt did not succeed.
            return None
        raise StoreUnavailable(
            f"{self.url}: a write of {name} failed, and may have happened before another writer changed it",
            reason="timed_out",
        ) from unknown_outcomes[-1]


class _Connection:
    """Connects on first use, and reconnects after its credentials are rejected, in case they were renewed."""

    def __init__(self, url: str, bucket: str) -> None:
        self._url = url
        self._bucket = bucket
        self._lock = threading.Lock()  # guards `_clients`
        self._clients: dict[int, Any] = {}  # One boto3 client for each timeout multiplier.
        self._refused_at: float | None = None  # Since when the server has refused connections.

    def close(self) -> None:
        with self._lock:
            clients, self._clients = self._clients, {}
        for client in clients.values():
            client.close()

    def request(
        self,
        work: Callable[[Any], T],
        *,
        on_unknown_outcome: Callable[[Exception], None] = lambda _: None,
        is_upload: bool = False,
        factor: int = 1,
    ) -> T:
        """Retries a failed request if that can help. `on_unknown_outcome` gets each error that may hide a
        success."""
        until = time.monotonic() + RETRY_S
        pause_s = PAUSE_S
        while True:
            try:
                result = work(self._connected(factor))
            except Abandoned:
                raise
            # botocore passes on whatever its sources of credentials raise, such as a RuntimeError if they
            # have expired, or an OSError for a missing program.
            except Exception as error:
                reason, remedy, advice = handling_of(error, _code(error), _status(error))
                if remedy is Remedy.RECONNECT:
                    with self._lock:
                        self._clients = {}
                if reason == "unreachable" and not is_upload:
                    self._refused_at = refused_at = self._refused_at or time.monotonic()
                    until = refused_at + RESTART_S
                if remedy is Remedy.RETRY_UNKNOWN_OUTCOME:
                    on_unknown_outcome(error)
                may_retry = remedy in (Remedy.RETRY, Remedy.RETRY_UNKNOWN_OUTCOME)
                if not may_retry or time.monotonic() + pause_s > until:
                    advice = advice.format(status=_status(error), bucket=self._bucket)
                    message = f"{self._url}: {advice} [{_code(error)}]"
                    # A server that rejects credentials may quote them.
                    if reason != "wrong_key" and (explanation := _explanation(error)):
                        message += f". The server's reason: {explanation}"
                    raise StoreUnavailable(message, reason=reason) from error
            else:
                self._refused_at = None
                return result
            time.sleep(pause_s)
            pause_s *= 2

    def _connected(self, factor: int = 1) -> Any:
        with self._lock:
            if factor not in self._clients:
                core = botocore.session.Session()
                core.register_component("data_loader", _LOADER)
                session = boto3.session.Session(botocore_session=core)
                self._clients[factor] = session.client("s3", config=_config(factor))
            return self._clients[factor]


def _config(factor: int) -> Config:
    return Config(
        connect_timeout=CONNECT_S * factor,
        read_timeout=RESPONSE_S * factor,
        retries={"total_max_attempts": 1},
        # Objects have hashes of their own. boto3 would report a damaged one as an error of the connection.
        response_checksum_validation="when_required",
        # Over TLS, boto3 sends its checksum in a trailer, which older servers reject or store as part of the
        # object. Every server understands Content-MD5.
        request_checksum_calculation="when_required",
    )


def _code(error: Exception) -> str:
    """Returns an error code such as "NoSuchKey" or "ReadTimeoutError"."""
    if isinstance(error, ClientError):
        return str(error.response.get("Error", {}).get("Code", "no code"))
    return type(error).__name__


def _explanation(error: Exception) -> str:
    """Returns the server's own message as one printable line, or "" if it adds nothing to the code."""
    if not isinstance(error, ClientError):
        return ""
    message = str(error.response.get("Error", {}).get("Message") or "")[:EXPLANATION_LENGTH_MAX]
    words = "".join(each if each.isprintable() else " " for each in message).split()
    return "" if "".join(words) == _code(error) else " ".join(words)


def _status(error: BaseException | None) -> int:
    """Returns the HTTP status, or 0 if there was no response."""
    if isinstance(error, ClientError):
        return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
    return 0


class Remedy(Enum):
    NONE = auto()  # Fail at once, so that a read can turn to the mirror.
    RECONNECT = auto()  # Fail, and read the AWS settings again: they may have been renewed.
    RETRY = auto()  # The request had no effect.
    RETRY_UNKNOWN_OUTCOME = auto()  # It may have had one, so a conditional write may conflict with itself.


class Handling(NamedTuple):
    reason: str  # It becomes `StoreUnavailable.reason`.
    remedy: Remedy
    advice: str


# The keys are error codes, names of botocore's exceptions, HTTP statuses, and classes of statuses. The codes
# are those of the `Error` type in Amazon's API model, and the ones that radosgw and MinIO add.
_TABLE: Final = {
    "SlowDown Throttling ThrottlingException RequestLimitExceeded 429": Handling(
        "busy", Remedy.RETRY, "the server is throttling requests"
    ),
    "409": Handling("contended", Remedy.RETRY, "other writers keep changing the same object"),
    "RequestTimeout IncompleteBody BadDigest XAmzContentSHA256Mismatch 307 408": Handling(
        "error", Remedy.RETRY, "the request did not arrive intact (status {status})"
    ),
    "HTTPClientError HTTPError IncompleteReadError": Handling(
        "timed_out",
        Remedy.RETRY_UNKNOWN_OUTCOME,
        "the server did not respond in time, or the connection broke",
    ),
    "5xx": Handling("timed_out", Remedy.RETRY_UNKNOWN_OUTCOME, "the server failed with status {status}"),
    "ConnectTimeoutError": Handling("timed_out", Remedy.NONE, "the server did not respond in time"),
    "ConnectionError": Handling(
        "unreachable",
        Remedy.RETRY,
        "there is no connection to the server: are AWS_ENDPOINT_URL and any proxy settings correct?",
    ),
    # urllib3 reports a connection that a proxy closes after the request like one that was never made.
    "ProxyConnectionError": Handling(
        "unreachable",
        Remedy.RETRY_UNKNOWN_OUTCOME,
        "there is no connection to the proxy, or it broke: are the proxy settings correct?",
    ),
    "QuotaExceeded InsufficientStorage XMinioStorageFull XMinioAdminBucketQuotaExceeded 507": Handling(
        "full",
        Remedy.NONE,
        "it is full: free some space, raise its quota, or shorten the retention (--backup-window)",
    ),
    "NoSuchBucket": Handling(
        "no_bucket", Remedy.NONE, "there is no bucket {bucket}: create it with `aws s3 mb s3://{bucket}`"
    ),
    "InvalidObjectState": Handling(
        "io", Remedy.NONE, "a lifecycle rule has archived the object: remove that rule"
    ),
    "RequestTimeTooSkewed": Handling(
        "clock",
        Remedy.NONE,
        "this machine's clock differs too much from the server's: correct the one that is wrong",
    ),
    "AccountProblem AllAccessDisabled NotSignedUp UserSuspended": Handling(
        "suspended",
        Remedy.RECONNECT,
        "the account or the bucket is suspended: ask the server's administrator",
    ),
    "ExpiredToken InvalidAccessKeyId InvalidSecurity InvalidToken "
    "SignatureDoesNotMatch TokenRefreshRequired": Handling(
        "wrong_key", Remedy.RECONNECT, "the server doesn't accept these credentials, or they have expired"
    ),
    "401 403": Handling(
        "refused",
        Remedy.RECONNECT,
        "these credentials need s3:ListBucket for the bucket, and s3:GetObject, s3:PutObject and "
        "s3:DeleteObject for its objects. With SSE-KMS, they also need kms:GenerateDataKey and kms:Decrypt",
    ),
    "AuthorizationHeaderMalformed 301": Handling(
        "wrong_region", Remedy.RECONNECT, "the bucket is in another region: correct AWS_DEFAULT_REGION"
    ),
    "SSLError": Handling(
        "bad_certificate",
        Remedy.RECONNECT,
        "the server's certificate is not trusted: set AWS_CA_BUNDLE to its CA certificate file",
    ),
    "InvalidEndpoint": Handling("no_endpoint", Remedy.NONE, "AWS_ENDPOINT_URL or endpoint_url is not a URL"),
    "501 ClientError": Handling("error", Remedy.NONE, "the server rejected the request with status {status}"),
    "Exception": Handling(
        "wrong_key",
        Remedy.RECONNECT,
        "the AWS credentials have expired or can't be obtained, or the AWS settings are invalid: run `aws "
        "sts get-caller-identity` for details",
    ),
}
_BY_KEY: Final = {key: handling for keys, handling in _TABLE.items() for key in keys.split()}


def handling_of(error: Exception, code: str, status: int) -> Handling:
    """The most specific key decides. `status` is 0 without a response."""
    if code == "SSLError" and "EOF" in str(error):
        code = "HTTPClientError"  # The connection broke. The certificate is not at fault.
    if code == "ValueError" and "endpoint" in str(error):  # A credential program may cause one too.
        code = "InvalidEndpoint"
    keys = (code, str(status), f"{status // 100}xx", *(kind.__name__ for kind in type(error).__mro__))
    return next(_BY_KEY[key] for key in keys if key in _BY_KEY)


def harmful_rules(rules: Sequence[Rule], prefix: str) -> Iterator[str]:
    """Describes each lifecycle rule that deletes or archives current objects of the store at `prefix`."""
    for rule in rules:
        if not _covers_some(rule, prefix):
            continue
        name = f"the lifecycle rule {rule['ID']!r}" if rule.get("ID") else "a lifecycle rule"
        if when := _when(rule.get("Expiration", {})):
            yield f"{name} deletes objects {when}"
        for transition in rule.get("Transitions", ()):
            if transition.get("StorageClass") in _ARCHIVES:
                yield f"{name} moves objects to {transition['StorageClass']} {_when(transition)}".rstrip()


def keeps_old_versions(versioning: str, rules: Sequence[Rule], prefix: str) -> bool:
    """Whether what raftkv overwrites or deletes stays in the bucket for ever."""
    expiring = (
        rule for rule in rules if "NoncurrentVersionExpiration" in rule and _covers_some(rule, prefix)
    )
    return versioning == "Enabled" and not any(prefix.startswith(_prefix(rule)) for rule in expiring)


def _covers_some(rule: Rule, prefix: str) -> bool:
    """Whether the rule applies to any of the store's objects. Those have no tags, and no slash in their names
    after `prefix`.
    """
    selector, selected = rule.get("Filter", {}), _prefix(rule)
    if rule.get("Status") != "Enabled" or selector.get("Tag") or selector.get("And", {}).get("Tags"):
        return False
    return prefix.startswith(selected) or (selected.startswith(prefix) and "/" not in selected[len(prefix) :])


def _prefix(rule: Rule) -> str:
    selector = rule.get("Filter", {})
    return str(rule.get("Prefix") or selector.get("Prefix") or selector.get("And", {}).get("Prefix") or "")


def _when(action: Mapping[str, Any]) -> str:
    if "Days" in action:
        return f"after {action['Days']} days"
    return f"from {action['Date']} on" if "Date" in action else ""
