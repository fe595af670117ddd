"""Maps each route of the native API to its handler."""

from __future__ import annotations

from raftkv.access.guard import Hasher
from raftkv.api.request import Handler, not_implemented
from raftkv.api.routes import ROUTES
from raftkv.rest import (
    batch,
    console,
    history,
    keys,
    leases,
    members,
    node,
    ranges,
    roles,
    tokens,
    transactions,
    values,
)
from raftkv.rest.watch import Watching


def handlers(node_handlers: node.NodeHandlers, watching: Watching, hasher: Hasher) -> dict[str, Handler]:
    """Returns the handlers by route name."""
    by_name: dict[str, Handler] = {
        "get_key": keys.get_key,
        "put_key": keys.put_key,
        "delete_key": keys.write_key,
        "change_key": keys.write_key,
        "list_keys": ranges.list_keys,
        "delete_prefix": ranges.delete_prefix,
        "transact": transactions.transact,
        "export": ranges.export,
        "grant_lease": leases.grant_lease,
        "list_leases": leases.list_leases,
        "get_lease": leases.get_lease,
        "end_lease": leases.end_lease,
        "keep_lease": leases.keep_lease,
        "take_lock": leases.take_lock,
        "get_lock": leases.get_lock,
        "release_lock": leases.release_lock,
        "campaign": leases.take_lock,
        "get_election": leases.get_lock,
        "resign": leases.release_lock,
        "watch": watching.watch,
        "get_history": history.get_history,
        "compact_history": history.compact_history,
        "batch": batch.batch,
        "status": node_handlers.status,
        "limits": node.limits,
        "cluster": node.cluster,
        "add_member": members.add_member,
        "remove_member": members.remove_member,
        "promote_member": members.promote_member,
        "transfer_leadership": members.transfer_leadership,
        "get_values": values.get_values,
        "set_values": values.set_values,
        "list_tokens": tokens.list_tokens,
        "get_own_token": tokens.get_own_token,
        "create_token": tokens.Creator(hasher).create_token,
        "revoke_token": tokens.revoke_token,
        "list_roles": roles.list_roles,
        "set_role": roles.set_role,
        "delete_role": roles.delete_role,
        "livez": node.livez,
        "readyz": node.readyz,
        "startupz": node.startupz,
        "list_snapshots": node_handlers.list_snapshots,
        "create_snapshot": node_handlers.create_snapshot,
        "get_snapshot": node_handlers.get_snapshot,
        "get_snapshot_manifest": node_handlers.get_snapshot_manifest,
        "get_snapshot_chunk": node_handlers.get_snapshot_chunk,
        "delete_snapshot": node_handlers.delete_snapshot,
        "verify_snapshot": node_handlers.verify_snapshot,
        "get_operation": node_handlers.get_operation,
        "metrics": node_handlers.metrics,
        "openapi": node_handlers.openapi,
        "docs": node_handlers.docs,
        "console": console.console,
        "console_file": console.console_file,
    }
    return {route.name: by_name.get(route.name, not_implemented) for route in ROUTES}
