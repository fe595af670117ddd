"""The client's reads of one key all take the same options."""

import pytest

from raftkv.client import SyncClient

pytestmark = pytest.mark.team("k", proxy=True)


def test_every_read_of_a_key_takes_a_bound_without_stale(client: SyncClient) -> None:
    written = client.put("k", b"1")
    assert client.get("k", revision=written.revision, max_staleness_ms=500).value == b"1"
    assert client.get_item("k", max_staleness_ms=500).value == b"1"
    with client.open("k", max_staleness_ms=500) as file:
        assert file.read() == b"1"
