"""Parses the URL of a store in S3. PURE. Unlike `s3.py`, it needs no boto3."""

from __future__ import annotations

import re

from raftkv.errors import ConfigError

_URL = re.compile(r"s3://(?P<bucket>[a-z0-9][a-z0-9.-]{1,61}[a-z0-9])(?P<prefix>(/[\w.-]+)*)/?", re.ASCII)
_DIRECTORY_SUFFIXES = ("--x-s3", "--xa-s3")  # reserved for directory buckets and their access points


def parse_s3_url(url: str) -> tuple[str, str]:
    """Returns the bucket and the prefix. Raises ConfigError, without the URL, which may have a secret key."""
    match = _URL.fullmatch(url)
    if match is None:
        raise ConfigError(
            "the s3:// URL is not of the form s3://BUCKET/PREFIX, using only letters, digits, '.', '_' and "
            "'-'. Credentials and endpoint don't belong in it: configure them as for any other AWS tool"
        )
    if match["bucket"].endswith(_DIRECTORY_SUFFIXES):  # They take no Content-MD5, and list only by directory.
        raise ConfigError(
            f"{match['bucket']} is an S3 directory bucket (S3 Express One Zone), which is not supported. Use "
            "a general purpose bucket"
        )
    return match["bucket"], match["prefix"].strip("/")
