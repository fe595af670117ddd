"""A connection that ends during the handshake is blamed only on what can have caused that."""

from unittest.mock import Mock

import pytest

from raftkv.node.peers.outbound import OutboundConnection


@pytest.mark.parametrize("has_greeted", [False, True])
async def test_the_secret_is_suspected_only_after_the_peer_has_responded(has_greeted: bool) -> None:
    connection = OutboundConnection(Mock(), "n2", "127.0.0.1:1", b"s" * 32, lambda _: None)
    connection.transport = Mock()
    if has_greeted:
        connection.data_received(b"RAFTKV")

    connection.connection_lost(None)

    assert ("secret" in connection.lost.result()) == has_greeted
