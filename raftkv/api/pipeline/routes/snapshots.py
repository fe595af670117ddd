"""The routes of snapshots, and of the long operations on them. PURE (no I/O)."""

from __future__ import annotations

from raftkv.api.pipeline.routes import codes
from raftkv.api.pipeline.routes.route import Route, node_route
from raftkv.kv.operations.parameter import Parameter
from raftkv.model import DEFAULT_CONTENT_TYPE

LOCAL = Parameter(
    "local",
    "boolean",
    "Use the local disk of this node instead of the backup store. Does not require a leader.",
)

ROUTES: tuple[Route, ...] = (
    node_route(
        "list_snapshots",
        "GET /v1/snapshots",
        "List the snapshots in the backup store",
        {200: "The snapshots, newest first. If no backup store is configured, local snapshots are listed."},
        access="operator",
        problems=codes.STORE,
    ),
    node_route(
        "list_backups",
        "GET /v1/backups",
        "List the restore points available in the backup store",
        {
            200: "The restorable ranges, damaged backups and pinned snapshots of this cluster. The list is "
            "empty if no backup store is configured."
        },
        access="operator",
        problems=codes.STORE,
    ),
    node_route(
        "create_snapshot",
        "POST /v1/snapshots",
        "Take a snapshot, and upload it if a backup store is configured",
        {202: "The operation has started. Poll the URL in `Location` for its status."},
        access="operator",
        at_leader=True,
        parameters=(LOCAL,),
        problems=("commit_timeout", "store_unavailable"),
    ),
    node_route(
        "get_snapshot",
        "GET /v1/snapshots/{id}",
        "Get the details of a snapshot",
        {200: "The details recorded in the snapshot manifest."},
        access="operator",
        problems=codes.SNAPSHOT,
    ),
    node_route(
        "get_snapshot_manifest",
        "GET /v1/snapshots/{id}/manifest",
        "Download a snapshot manifest",
        {200: "The manifest as JSON, followed by a line containing its SHA-256 in hexadecimal."},
        access="cluster",
        parameters=(LOCAL,),
        produces=(DEFAULT_CONTENT_TYPE,),
        problems=codes.SNAPSHOT,
    ),
    node_route(
        "get_snapshot_chunk",
        "GET /v1/snapshots/{id}/chunks/{number}",
        "Download a snapshot chunk",
        {200: "The verified contents of the chunk. `ETag` is its SHA-256 in hexadecimal."},
        access="cluster",
        parameters=(LOCAL,),
        produces=(DEFAULT_CONTENT_TYPE,),
        problems=codes.SNAPSHOT,
    ),
    node_route(
        "delete_snapshot",
        "DELETE /v1/snapshots/{id}",
        "Delete a snapshot",
        {200: "The snapshot was deleted."},
        access="cluster",
        problems=("snapshot_missing", *codes.STORE),
    ),
    node_route(
        "verify_snapshot",
        "POST /v1/snapshots/{id}/verify",
        "Verify all checksums of a snapshot and its offloaded values",
        {202: "The operation has started. Poll the URL in `Location` for its status."},
        access="operator",
        problems=codes.SNAPSHOT,
    ),
    node_route(
        "get_operation",
        "GET /v1/operations/{id}",
        "Get the status of a long-running operation",
        {200: "The state, progress and result of the operation."},
        access="operator",
        problems=("no_such_operation",),
    ),
)
