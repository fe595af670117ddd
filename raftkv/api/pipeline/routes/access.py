"""The routes of tokens and roles. PURE (no I/O)."""

from __future__ import annotations

from raftkv.api.pipeline.routes import codes
from raftkv.api.pipeline.routes.route import Route, node_route, read_route, write_route
from raftkv.api.wire.responses import JSON
from raftkv.kv.operations.parameter import Parameter

TABLE = Parameter(
    "table", "boolean", "Also return the table for a copy of a backup. Requires an administrator of all keys."
)

ROUTES: tuple[Route, ...] = (
    read_route(
        "list_tokens",
        "GET /v1/tokens",
        "List tokens, without their secrets",
        {200: "The tokens within the prefixes that the caller administers."},
        access="tokens",
        parameters=(TABLE,),
    ),
    node_route(
        "get_own_token",
        "GET /v1/tokens/self",
        "Get the token used for this request, without its secret",
        {
            200: "The permissions of the caller, including those granted by roles. If authentication is "
            "disabled, the caller has all permissions."
        },
        access="token",
    ),
    write_route(
        "create_token",
        "POST /v1/tokens",
        "Create a token",
        {
            201: "The new token. Its secret is returned only once. A token for an external identity has no "
            "secret."
        },
        access="tokens",
        keyed=False,
        body=JSON,
        problems=(*codes.UNKNOWN, "token_exists", "too_many_tokens", *codes.GROW),
    ),
    write_route(
        "revoke_token",
        "DELETE /v1/tokens/{id}",
        "Revoke a token by ID or unique name",
        {200: "The token and its dependent tokens were revoked."},
        access="tokens",
        problems=(*codes.WRITE, "token_not_found", "last_admin"),
    ),
    write_route(
        "hand_over_tokens",
        "POST /v1/tokens/{id}/handover",
        "Transfer a token's dependent tokens to another administrator",
        {
            200: "The new administrator is now recorded as the creator of the tokens. Their secrets and "
            "permissions are unchanged."
        },
        access="tokens",
        body=JSON,
        problems=(*codes.WRITE, "token_not_found"),
    ),
    read_route(
        "list_roles",
        "GET /v1/roles",
        "List custom roles",
        {200: "The roles, sorted by name."},
        access="cluster",
    ),
    write_route(
        "set_role",
        "PUT /v1/roles/{name}",
        "Create or update a role",
        {200: "The role. The change applies immediately to all tokens that have the role."},
        access="cluster",
        body=JSON,
        problems=(*codes.WRITE, "too_many_roles", *codes.GROW),
    ),
    write_route(
        "delete_role",
        "DELETE /v1/roles/{name}",
        "Delete a role",
        {200: "The role was deleted, and removed from its tokens."},
        access="cluster",
        problems=(*codes.WRITE, "role_not_found"),
    ),
)
