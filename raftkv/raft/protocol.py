"""Protocol levels, which let two adjacent releases run in one cluster.

A release supports every protocol from `PROTOCOL_MIN` to `PROTOCOL`, and announces that in the handshake. The
replicated membership holds the cluster's **level**. The leader raises it with an ordinary membership change
once it is connected to every member and all of them support a higher one.

Whatever a release adds to the log, to snapshots or to the messages between members waits for its level. So a
mixed cluster writes and sends nothing that its older members cannot read, and until the level is raised, a
member can be rolled back. Afterwards, both the other members and its own disk reject the older release.

    1   the initial protocol
    2   the history of changes (`kv.history`), and everything that builds on it
    3   idempotency keys that belong to a token (`kv.idempotency`)
    4   roles, and tokens for identities (`kv.tokens`)
    5   followers forward operations to the leader (`raft.forwarding`)
        lease renewals are logged, and lock claims name their request (`kv.leases`)
        transactions and leases may have any number of keys (`Machine.level`)
        the history lasts longer for etcd's clients (`kv.history`)
        members that are added by their address alone (`raft.membership`)
        users, key ranges in roles, and `auth enable` (`kv.tokens`)
        entries that ask for no echo (`raft.messages.AppendEntries`)
        values in the store (`kv.objects`)
    6   requests that need the leader travel over the Raft connection (`peers.tunnel`)
        members report their fitness (`raft.fitness_monitor`)
        members remember how far each other's logs have reached (`node.witness`)
        a member that is removed stops gracefully (`raft.departures`)
        tokens of users that expire (`access.sign_ins`)
        lock claims that may be repeated, and releases in one step (`kv.operations.locks`)
        object numbers that never repeat, and members that name their stores (`kv.operations.values`)
    7   pings between members (`peers.pings`), as soon as both ends of a connection support them
        the list of stores, members that name their retention, and patches of the stored log (`backup.stores`)
        short revisions after a restore (`node.restore`)

The version in the handshake's greeting (`handshake.VERSION`) is separate. It changes only if two releases
cannot even negotiate a protocol.
"""

from __future__ import annotations

from raftkv.errors import ReleaseTooOld
from raftkv.model import Membership

PROTOCOL = 7
PROTOCOL_MIN = 1  # at most the previous release's protocol, so that a rolling upgrade is possible


WITH_HISTORY = 2
WITH_OWNED_KEYS = 3
WITH_ROLES = 4
WITH_FORWARDING = 5
WITH_LOGGED_LEASES = 5
WITH_PLACEHOLDERS = 5
WITH_OPTIONAL_ECHO = 5
WITH_EXPIRING_SIGN_INS = 6
WITH_TUNNEL = 6
WITH_FITNESS = 6
WITH_MARKS = 6
WITH_DEPARTURES = 6
WITH_PINGS = 7
WITH_SHORT_REVISIONS = 7


def check_level(membership: Membership, where: str) -> None:
    """Raises ReleaseTooOld if the cluster's level is higher than this release supports."""
    if membership.level > PROTOCOL:
        raise ReleaseTooOld(
            f"{where}: cluster {membership.cluster} has reached level {membership.level} of the protocol, "
            f"and this release speaks {PROTOCOL} at most: start the release that ran here before, or a "
            "newer one"
        )
