"""What each error of an S3 server or of botocore means, and what helps. No I/O.

The codes are those of the `Error` type in Amazon's API model, and the ones that radosgw and MinIO add.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple


class Remedy(Enum):
    NONE = auto()  # Fail at once, so that a read can turn to the mirror.
    RECONNECT = auto()  # Fail, and read the AWS settings again: they may have been renewed.
    RETRY = auto()  # The request had no effect.
    RETRY_IF_HARMLESS = auto()  # It may have had one, and a conditional write would conflict with itself.


class Handling(NamedTuple):
    reason: str  # of the StoreUnavailable
    remedy: Remedy
    advice: str


# The keys are error codes, names of botocore's exceptions, HTTP statuses, and classes of statuses.
_TABLE: Final = {
    "SlowDown Throttling ThrottlingException RequestLimitExceeded 429": Handling(
        "busy", Remedy.RETRY, "the server is throttling requests"
    ),
    "409": Handling("contended", Remedy.RETRY, "other writers keep changing the same object"),
    "RequestTimeout IncompleteBody BadDigest XAmzContentSHA256Mismatch 307 408": Handling(
        "error", Remedy.RETRY, "the request did not arrive intact (status {status})"
    ),
    "HTTPClientError IncompleteReadError": Handling(
        "timed_out", Remedy.RETRY_IF_HARMLESS, "the server did not respond in time, or the connection broke"
    ),
    "5xx": Handling("timed_out", Remedy.RETRY_IF_HARMLESS, "the server failed with status {status}"),
    "ConnectTimeoutError": Handling("timed_out", Remedy.NONE, "the server did not respond in time"),
    "ConnectionError": Handling(
        "unreachable",
        Remedy.NONE,
        "there is no connection to the server: are AWS_ENDPOINT_URL and any proxy right?",
    ),
    "QuotaExceeded InsufficientStorage XMinioStorageFull XMinioAdminBucketQuotaExceeded 507": Handling(
        "full",
        Remedy.NONE,
        "it is full: free some space, raise its quota, or shorten the retention (--backup-window)",
    ),
    "NoSuchBucket": Handling(
        "no_bucket", Remedy.NONE, "there is no bucket {bucket}: `aws s3 mb s3://{bucket}`"
    ),
    "InvalidObjectState": Handling(
        "io", Remedy.NONE, "a lifecycle rule has archived the object: remove that rule"
    ),
    "RequestTimeTooSkewed": Handling(
        "clock", Remedy.NONE, "this machine's clock differs too much from the server's"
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
        "s3:DeleteObject for its objects",
    ),
    "AuthorizationHeaderMalformed 301": Handling(
        "wrong_region", Remedy.RECONNECT, "the bucket is in another region: correct AWS_DEFAULT_REGION"
    ),
    "SSLError": Handling(
        "bad_certificate",
        Remedy.RECONNECT,
        "the server's certificate is not trusted: AWS_CA_BUNDLE names a CA file",
    ),
    "BotoCoreError": Handling(
        "wrong_key",
        Remedy.RECONNECT,
        "the AWS settings can't be used: `aws sts get-caller-identity` says more",
    ),
    "501 Exception": Handling("error", Remedy.NONE, "the server refused with status {status}"),
}
_BY_KEY: Final = {key: handling for keys, handling in _TABLE.items() for key in keys.split()}


def handling_of(error: Exception, code: str, status: int) -> Handling:
    """The most specific key decides. `status` is 0 without a response."""
    if code == "SSLError" and "EOF" in str(error):
        code = "HTTPClientError"  # The connection broke, which is no matter of trust.
    keys = (code, str(status), f"{status // 100}xx", *(kind.__name__ for kind in type(error).__mro__))
    return next(_BY_KEY[key] for key in keys if key in _BY_KEY)
