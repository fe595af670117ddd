"""The routes of snapshots, and of the long operations on them. PURE."""

from __future__ import annotations

from raftkv.api.routes import codes
from raftkv.api.routes.route import Route, node_route
from raftkv.kv.operations.parameter import Parameter
from raftkv.model import DEFAULT_CONTENT_TYPE

LOCAL = Parameter("local", "boolean", "Use this node's own disk instead of the store. That needs no leader.")

ROUTES: tuple[Route, ...] = (
    node_route(
        "list_snapshots",
        "GET /v1/snapshots",
        "List the snapshots in the store",
        {200: "Newest first. Without a store, this node's own."},
        access="operator",
        problems=codes.STORE,
    ),
    node_route(
        "list_backups",
        "GET /v1/backups",
        "Show what the store can restore",
        {200: "The spans, damage and pins of this cluster. The list is empty without a store."},
        access="operator",
        problems=codes.STORE,
    ),
    node_route(
        "create_snapshot",
        "POST /v1/snapshots",
        "Take a snapshot and publish it",
        {202: "Started. Location has the operation's status."},
        access="operator",
        at_leader=True,
        parameters=(LOCAL,),
        problems=("commit_timeout", "store_unavailable"),
    ),
    node_route(
        "get_snapshot",
        "GET /v1/snapshots/{id}",
        "Show one snapshot",
        {200: "Its manifest."},
        access="operator",
        problems=codes.SNAPSHOT,
    ),
    node_route(
        "get_snapshot_manifest",
        "GET /v1/snapshots/{id}/manifest",
        "Get a snapshot's manifest",
        {200: "JSON, followed by a line with its SHA-256 in hex."},
        access="cluster",
        parameters=(LOCAL,),
        headers=("Raftkv-Snapshot-Format",),
        produces=(DEFAULT_CONTENT_TYPE,),
        problems=codes.SNAPSHOT,
    ),
    node_route(
        "get_snapshot_chunk",
        "GET /v1/snapshots/{id}/chunks/{number}",
        "Get a chunk of a snapshot",
        {200: "Its bytes, verified. The ETag is their sha256 in hex."},
        access="cluster",
        parameters=(LOCAL,),
        headers=("Raftkv-Snapshot-Format",),
        produces=(DEFAULT_CONTENT_TYPE,),
        problems=codes.SNAPSHOT,
    ),
    node_route(
        "delete_snapshot",
        "DELETE /v1/snapshots/{id}",
        "Delete a snapshot",
        {200: "The snapshot is deleted."},
        access="cluster",
        problems=("snapshot_missing", *codes.STORE),
    ),
    node_route(
        "verify_snapshot",
        "POST /v1/snapshots/{id}/verify",
        "Read a snapshot and its values back, and check every hash",
        {202: "Started. Location has the operation's status."},
        access="operator",
        problems=codes.SNAPSHOT,
    ),
    node_route(
        "get_operation",
        "GET /v1/operations/{id}",
        "Show the progress of an operation",
        {200: "Its state, progress and result."},
        access="operator",
        problems=("no_such_operation",),
    ),
)
