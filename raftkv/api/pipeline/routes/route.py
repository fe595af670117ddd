"""The description of a route, and the functions that declare one. PURE (no I/O)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

from raftkv.api.pipeline import parameters as query
from raftkv.api.wire.responses import JSON, NDJSON
from raftkv.kv.operations.parameter import Parameter

# What a route does with the replicated data. A "node" route neither reads nor writes keys, as with probes,
# snapshots and leadership transfers. It may still need the leader.
Effect = Literal["read", "write", "node"]

# Who may use a route when authentication is on. `access/caller.py` defines the required permissions.
Access = Literal[
    "open",  # anyone, without a token
    "token",  # any valid token, whatever its permissions
    # These two are checked early, before a body is read or relayed. The command is still authorized.
    "write_key",
    "write_range",
    # These three only describe the route. `api/pipeline/reader.py` authorizes the keys that its handler
    # reads.
    "read_key",
    "read_range",
    "read_lock",
    "operations",  # any token; each operation in the body is authorized separately
    "tokens",  # administrators, within their own prefixes
    "operator",  # operators, and administrators of every key
    "cluster",  # administrators of every key
    "nobody",  # the default
]

ADMINISTRATION = frozenset({"tokens", "operator", "cluster"})  # values of `Access`
# The names of the routes that health checks and Prometheus use. None of them reads a key.
_MONITORING = frozenset(
    {
        "metrics",
        "etcd/etcdserverpb.Maintenance/Status",
        "etcd/etcdserverpb.Maintenance/Alarm",
        "etcd/etcdserverpb.Cluster/MemberList",
    }
)
# These routes change nothing, reveal no keys, and are polled often.
_NOT_AUDITED = frozenset({"list_backups", "list_snapshots", "get_snapshot", "get_operation", "list_roles"})


@dataclass(frozen=True, slots=True)
class Route:
    """One operation of either API. The router and the OpenAPI document are both built from it."""

    name: str  # selects the handler, and is the operationId in OpenAPI
    method: str
    template: str  # the path, with its variable parts in braces
    summary: str
    effect: Effect
    responses: Mapping[int, str]  # describes each status that is not an error
    parameters: tuple[Parameter, ...] = ()  # the query parameters, which `by_name` indexes
    headers: tuple[str, ...] = ()  # the request headers that it honors
    body: str | None = None  # the media type of the request's body, if it takes one
    produces: tuple[str, ...] = (JSON,)  # the media types of its responses
    problems: tuple[str, ...] = ()  # its error codes, beyond `codes.EVERYWHERE` and the denials of `access`
    access: Access = "nobody"  # A route that forgets to declare this is closed, not open.
    by_name: Mapping[str, Parameter] = field(init=False, repr=False, compare=False)

    @property
    def audited(self) -> bool:
        """Whether each request is recorded in the audit log as an administrative action."""
        return self.access in ADMINISTRATION and self.name not in _NOT_AUDITED

    @property
    def serves_any_host(self) -> bool:
        """Load balancers send health checks with any host name, or none. These routes reveal no data."""
        return self.access == "open" and self.method == "GET"

    @property
    def is_for_monitoring(self) -> bool:
        """Whether a client certificate without a user suffices: see `AccessControl.identify_monitor`."""
        return self.name in _MONITORING

    def __post_init__(self) -> None:
        object.__setattr__(self, "by_name", {parameter.name: parameter for parameter in self.parameters})


def _route(
    effect: Effect,
    name: str,
    request_line: str,
    summary: str,
    responses: Mapping[int, str],
    *,
    access: Access,
    at_leader: bool = False,
    keyed: bool = False,
    body: str | None = None,
    parameters: tuple[Parameter, ...] = (),
    headers: tuple[str, ...] = (),
    produces: tuple[str, ...] = (JSON,),
    problems: tuple[str, ...] = (),
) -> Route:
    """Adds the parameters, headers and errors that follow from a route's kind. `at_leader` means that the
    request may need the leader, and `keyed` that it takes an idempotency key."""
    method, template = request_line.split()
    if effect != "node":
        parameters += (query.TIMEOUT,)
        problems += ("no_leader", "not_ready")
    if body is not None:
        headers += ("Content-Type",)
        problems += ("unsupported_media_type",)
        if body != NDJSON:  # A stream of lines has a limit for each line instead.
            problems += ("body_too_large",)
    if keyed:
        headers += ("Idempotency-Key", "Raftkv-Acknowledged")
    if at_leader:
        responses = {
            **responses,
            307: "With `Raftkv-Route: redirect`, a follower redirects to the leader URL in `Location`.",
        }
        headers += ("Raftkv-Route",)
        problems += ("no_leader", "not_leader", "not_ready", "draining")
    headers += ("Request-Id",)
    return Route(
        name=name,
        method=method,
        template=template,
        summary=summary,
        effect=effect,
        responses=responses,
        parameters=parameters,
        headers=headers,
        body=body,
        produces=produces,
        problems=problems,
        access=access,
    )


read_route = partial(_route, "read")
write_route = partial(_route, "write", at_leader=True, keyed=True)
node_route = partial(_route, "node")
