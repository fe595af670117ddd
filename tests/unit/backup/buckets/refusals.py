"""Captures the error with which a store is rejected."""

from __future__ import annotations

from botocore import exceptions


def refusal(status: int, code: str = "Other") -> exceptions.ClientError:
    return exceptions.ClientError(
        {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}, ""
    )
