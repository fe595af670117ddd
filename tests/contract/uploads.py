"""What the tests of large uploads share."""

import pytest

from tests.contract.large_values import LARGE, FaultyBucket
from tests.contract.plain import request

EXPECT = ("Expect", "100-continue")


@pytest.fixture
def bucket():
    return FaultyBucket("file:///store")


def put_headers(target, size=None, headers=()):
    """Returns the head of a request whose body waits for 100 Continue."""
    return request("PUT", target, [EXPECT, ("Content-Length", str(size or len(LARGE))), *headers])
