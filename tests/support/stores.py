"""Fixtures for tests that run on every kind of store. They give prefixes for new URLs."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.ceph import Ceph


@pytest.fixture(scope="module")
def radosgw(ceph: Ceph) -> Iterator[dict[str, str]]:
    with ceph.s3_gateway() as environment:
        yield environment


@pytest.fixture
def in_ceph(ceph: Ceph, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("RAFTKV_CEPH_CONF", str(ceph.conf))
    monkeypatch.setenv("RAFTKV_CEPH_KEYRING", str(ceph.keyring))
    return f"{ceph.new_location().url}-"


@pytest.fixture
def in_radosgw(radosgw: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> str:
    import boto3

    for name, value in radosgw.items():
        monkeypatch.setenv(name, value)
    bucket = f"test{secrets.token_hex(6)}"
    with closing(boto3.session.Session().client("s3")) as client:
        client.create_bucket(Bucket=bucket)
    return f"s3://{bucket}/"


@pytest.fixture(
    params=[
        "directory",
        *(
            pytest.param(kind, marks=[pytest.mark.soak, pytest.mark.needs(kind)])
            for kind in ("ceph", "radosgw")
        ),
    ]
)
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """What the URLs of a test's stores begin with."""
    if request.param == "directory":
        return f"{tmp_path.as_uri()}/"
    return request.getfixturevalue(f"in_{request.param}")
