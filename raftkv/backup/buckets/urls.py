"""Chooses the storage backend (`Bucket`) for the URL of a backup store."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from raftkv.backup.buckets.bucket import Bucket, KnownCatalogues
from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.buckets.encrypted import EncryptedBucket, UnencryptedBucket
from raftkv.backup.buckets.rados import Location, RadosBucket
from raftkv.backup.buckets.s3_url import parse_s3_url
from raftkv.errors import ConfigError, MissingDriver, without_credentials


def open_bucket(url: str, environment: Mapping[str, str], keys: Sequence[bytes] = ()) -> Bucket:
    """Opens `file:///PATH`, `s3://BUCKET/PREFIX` or `rados://…` (see `rados.Location`), without any I/O. With
    `keys`, the store is encrypted. Raises ConfigError.
    """
    bucket = KnownCatalogues(_opener(url, environment)())
    return EncryptedBucket(bucket, keys) if keys else UnencryptedBucket(bucket)


def check_url(url: str) -> None:
    """Raises ConfigError if no machine could open the URL, whichever drivers it has."""
    _opener(url, {})


def _opener(url: str, environment: Mapping[str, str]) -> Callable[[], Bucket]:
    if url.startswith("file:///"):
        return partial(DirectoryBucket.at, url)
    if url.startswith("rados://"):
        return partial(RadosBucket, Location.parse(url, environment))
    if url.startswith("s3://"):
        return partial(_open_s3, *parse_s3_url(url))
    raise ConfigError(
        f"snapshot store {without_credentials(url)!r}: must be file:///ABSOLUTE/PATH, "
        "s3://BUCKET/PREFIX or rados://POOL/NAMESPACE"
    )


def _open_s3(bucket: str, prefix: str) -> Bucket:
    """Imports boto3 on demand, because it takes 33 MB of memory."""
    try:
        from raftkv.backup.buckets.s3 import S3Bucket
    except ImportError as error:
        raise MissingDriver(
            f"an s3:// store needs {error.name}, which is not installed. Reinstall raftkv with the s3 extra. "
            "In a checkout: pipx install --force '.[s3]', or pip install '.[s3]'"
        ) from error
    return S3Bucket(bucket, prefix)
