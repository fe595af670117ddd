"""`--replace-lost`: a node that has lost its disk removes its old member from the cluster and adds itself
again.
"""

from __future__ import annotations

import contextlib
import logging
from typing import TypeVar

from raftkv.access.bootstrap import REMEDY
from raftkv.client import ClientError, NotFound
from raftkv.config.load import Config
from raftkv.errors import DiskLost, NotAMember
from raftkv.node.peers.identity import REPLACING
from raftkv.server.wiring import security_of
from raftkv.system.sync import replace_file

log = logging.getLogger("raftkv.server")

E = TypeVar("E", bound=BaseException)

LEARNER = b"learner\n"  # the content of REPLACING if the member is to stay a learner; otherwise empty


def replace_if_lost(config: Config, error: E) -> E:
    """Replaces the member if `--replace-lost` applies to this fatal error. Returns the error to stop with.

    The original message tells the operator to replace the member. That is wrong once it has been done, and
    incomplete if the cluster rejects the node's token.
    """
    applies = config.replace_lost and (
        isinstance(error, DiskLost)
        or (isinstance(error, NotAMember) and (config.data_dir / REPLACING).exists())
    )
    if not applies:
        return error
    failure = replace_lost_member(config)
    if isinstance(failure, ClientError) and failure.problem.code in ("unauthenticated", "forbidden"):
        return type(error)(f"{error}. --replace-lost has failed: {failure}. {REMEDY}")
    if failure is not None:
        return error
    return type(error)(
        f"{config.name} had lost its data, and has replaced its member (--replace-lost). "
        "Start it again to join the cluster"
    )


def replace_lost_member(config: Config) -> ClientError | OSError | None:
    """Replaces the lost member of this name with this node, whose disk is empty. Returns any failure.

    The next start joins the cluster, or tries this again. Blocking is harmless, because the node serves no
    clients.

    It first asks the leader whether the member exists, because the peer that rejected this node may itself
    have been removed and have a stale membership. Between the removal and the addition the member does not
    exist, just as after a deliberate removal. A marker file in the data directory (`REPLACING`) lets the next
    start tell the two apart. It also keeps the member's role, which the cluster forgets with the removal.
    """
    marker = config.data_dir / REPLACING
    api = security_of(config).api
    others = [member.client_url for member in config.members if member.name != config.name]
    token = config.bootstrap_token if config.auth == "tokens" else None
    try:
        from raftkv.client import SyncClient  # Importing aiohttp would slow down every start.

        with SyncClient(others, tls=api.client if api else None, token=token) as client:
            if not marker.exists():
                plan = client.remove_member(config.name, dry_run=True)  # raises NotFound
                stays_learner = config.name in plan["before"]["learners"] and not any(
                    each["name"] == config.name and each.get("promoting")
                    for each in client.cluster()["members"]
                )
                replace_file(marker, LEARNER if stays_learner else b"")
            votes = marker.read_bytes() != LEARNER
            with contextlib.suppress(NotFound):  # an earlier start removed it
                client.remove_member(config.name)
            client.add_member(
                config.name, peer=config.member.peer, client_url=config.client_url, auto_promote=votes
            )
    except (ClientError, OSError) as error:
        log.warning("lost_member_not_replaced %s", error)
        return error
    marker.unlink()
    log.warning("lost_member_replaced next_start=joins_as_learner then=%s", "voter" if votes else "learner")
    return None
