"""Exactly the secret is removed from a log line, in every form that it may take there."""

from __future__ import annotations

import base64
import logging

import pytest

from raftkv.access.certificates import Attestations, Certificate
from raftkv.access.redaction import Redacting

SECRET = b"pass\xffword\n"


def logged(formatter: Redacting, text: str) -> str:
    return formatter.format(logging.makeLogRecord({"msg": text}))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"rkv_12345678_{'s' * 32}", "rkv_12345678_[redacted]"),
        ("BEARER anything", "BEARER [redacted]"),
        ("eyJhbGciOiJSUzI1NiJ9.e30.c2lnbmF0dXJl", "[redacted]"),
        (Attestations([b"cluster secret"]).write(Certificate(("name",), 1e9)), "[redacted]"),
        ("-----BEGIN EC PRIVATE KEY-----\nkey\n-----END EC PRIVATE KEY-----", "[redacted]"),
        (SECRET.decode(errors="backslashreplace"), "[redacted]"),
        (repr(SECRET), "b'[redacted]'"),
        (SECRET.hex(), "[redacted]"),
        (base64.b64encode(SECRET).decode(), "[redacted]"),
    ],
)
def test_a_secret_is_removed_and_the_rest_of_the_line_stays(text: str, expected: str) -> None:
    assert logged(Redacting(logging.Formatter(), [SECRET]), f"a {text} z") == f"a {expected} z"


def test_secrets_accumulate_and_one_that_contains_another_goes_as_a_whole() -> None:
    formatter = Redacting(logging.Formatter(), [b"12345678", b"abcdefg"])
    formatter.hide([b"12345678 and more"])

    assert logged(formatter, "12345678 and more, 12345678, abcdefg") == "[redacted], [redacted], abcdefg"
