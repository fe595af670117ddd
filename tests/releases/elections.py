"""Moves the leadership between the members of a mixed cluster."""

from __future__ import annotations

from contextlib import suppress

from raftkv.client import ClientError, SyncClient
from tests.releases.history import MixedCluster


def try_to_elect(cluster: MixedCluster, leader: str, client: SyncClient) -> bool:
    with suppress(ClientError):  # A transfer can time out on a busy machine.
        client.transfer_leadership(leader)
    return cluster.leader() == leader
