"""Maps each route of the native API to its handler."""

from __future__ import annotations

from functools import partial
from typing import Protocol

from raftkv.api.pipeline.request import Handler
from raftkv.api.rest import console
from raftkv.api.rest.admin import access, health, members, node, quotas, snapshots, values
from raftkv.api.rest.keyspace import (
    batch,
    history,
    keys,
    leases,
    locks,
    multiplex,
    queues,
    ranges,
    transactions,
    watch,
)
from raftkv.raft.membership import Demote, Promote, Remove


class Server(watch.Server, multiplex.Server, Protocol):
    """What the handlers need of `http.app.ApiServer`."""


def handlers(
    node_handlers: node.NodeHandlers, operations: snapshots.Operations, server: Server
) -> dict[str, Handler]:
    """Returns the handlers by route name."""
    return {
        "get_key": keys.get_key,
        "put_key": keys.put_key,
        "delete_key": keys.write_key,
        "change_key": keys.write_key,
        "list_keys": ranges.list_keys,
        "delete_prefix": ranges.delete_keys,
        "transact": transactions.transact,
        "export": ranges.export,
        "grant_lease": leases.grant_lease,
        "list_leases": leases.list_leases,
        "get_lease": leases.get_lease,
        "end_lease": leases.end_lease,
        "keep_lease": leases.keep_lease,
        "list_locks": locks.list_locks,
        "take_lock": locks.take_lock,
        "get_lock": locks.get_lock,
        "release_lock": locks.release_lock,
        "list_elections": locks.list_locks,
        "campaign": locks.take_lock,
        "get_election": locks.get_lock,
        "resign": locks.release_lock,
        "add_job": queues.add_job,
        "claim_job": queues.claim_job,
        "complete_job": queues.complete_job,
        "next_job": queues.next_job,
        "fail_job": queues.fail_job,
        "release_job": queues.release_job,
        "get_queue_stats": queues.get_stats,
        "watch": partial(watch.watch, server),
        "get_history": history.get_history,
        "compact_history": history.compact_history,
        "batch": batch.batch,
        "multiplex": partial(multiplex.multiplex, server),
        "status": node_handlers.status,
        "limits": node.limits,
        "cluster": node.cluster,
        "add_member": members.add_member,
        "remove_member": partial(members.change_member, Remove),
        "promote_member": partial(members.change_member, Promote),
        "demote_member": partial(members.change_member, Demote),
        "replace_member": members.replace_member,
        "transfer_leadership": members.transfer_leadership,
        "get_values": values.get_values,
        "set_values": values.set_values,
        "list_tokens": access.list_tokens,
        "get_own_token": access.get_own_token,
        "create_token": access.create_token,
        "revoke_token": access.revoke_token,
        "hand_over_tokens": access.hand_over_tokens,
        "list_roles": access.list_roles,
        "set_role": access.set_role,
        "delete_role": access.delete_role,
        "get_usage": quotas.get_usage,
        "get_client_usage": quotas.get_client_usage,
        "list_quotas": quotas.list_quotas,
        "set_prefix_quota": quotas.set_prefix_quota,
        "delete_prefix_quota": quotas.delete_prefix_quota,
        "set_token_quota": quotas.set_token_quota,
        "delete_token_quota": quotas.delete_token_quota,
        "livez": health.livez,
        "readyz": health.readyz,
        "startupz": health.startupz,
        "list_backups": snapshots.list_backups,
        "list_snapshots": snapshots.list_snapshots,
        "create_snapshot": operations.create_snapshot,
        "get_snapshot": snapshots.get_snapshot,
        "get_snapshot_manifest": snapshots.get_manifest,
        "get_snapshot_chunk": snapshots.Downloads().get_chunk,
        "delete_snapshot": snapshots.delete_snapshot,
        "verify_snapshot": operations.verify_snapshot,
        "get_operation": operations.get_operation,
        "metrics": node_handlers.metrics,
        "openapi": node_handlers.openapi,
        "docs": console.reference,
        "console": console.console,
        "console_file": console.console_file,
    }
