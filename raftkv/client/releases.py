"""Says which release a feature needs, when an older node rejects it. PURE.

A node rejects every route, query parameter and JSON member that it doesn't know, and its error names them. A
published release never changes its messages, so they identify the feature without another request. Unknown
headers are ignored instead, so a header must never carry a feature that the client depends on.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from raftkv.errors import Cause


class _Feature(NamedTuple):
    name: str
    release: str
    error_pattern: str  # This matches the start of the `detail` in an earlier release's error.


def _route(path: str) -> str:
    return f"(no route matches|there is nothing at) '{path}"


def _parameter(name: str) -> str:
    return f"query parameter '{name}': "  # Only an unknown name is quoted.


_FEATURES: Final = (
    _Feature("keeping values in the store", "0.2.0", _route("/v1/cluster/values'")),
    _Feature("a glob pattern", "0.5.0", _parameter("glob")),
    _Feature("descending order", "0.5.0", _parameter("descending")),
    _Feature("a key's history", "0.5.0", _parameter("before")),
    _Feature("a report of usage", "0.5.0", _route("/v1/usage")),
    _Feature("a quota", "0.5.0", _route("/v1/quotas")),
    _Feature("a delay for a job", "0.10.0", _parameter("delay") + ".*allowed: queue,"),
    _Feature(  # This must precede the next feature, whose pattern also matches.
        "a lifetime for a job's idempotency key",
        "0.10.0",
        _parameter("idempotency_ttl") + ".*allowed: queue,",
    ),
    _Feature(
        "a lifetime for an idempotency key",
        "0.6.0",
        _parameter("idempotency_ttl") + "|line: .* unknown field `idempotency_ttl`.* idempotency_key",
    ),
    _Feature(
        "a TTL for incr or append",
        "0.6.0",
        r"query parameter ttl: op=(incr|append) "
        r"|body\S*\.(incr|append): .* unknown field `ttl`"
        r"|line: .* unknown field `ttl`; allowed: .* (by|value),",  # Only its fields reveal the operation.
    ),
    _Feature("handing over tokens", "0.6.0", _route("/v1/tokens/[^/]+/handover'")),
    _Feature("a preview of a handover", "0.7.0", r"body: .*unknown field `dry_run`"),
    _Feature("a count of leased keys", "0.6.0", _parameter("leased")),
    _Feature("a local snapshot", "0.6.0", _parameter("local")),
    _Feature("the list of locks", "0.6.0", _route("/v1/locks'")),
    _Feature("a demotion", "0.6.0", _route("/v1/cluster/members/[^/]+/demote")),
    _Feature("replacing a voter by a learner", "0.6.0", _route("/v1/cluster/members/[^/]+/replace")),
)

# These nodes send no `cause`, so it is recognized by the start of "CODE: DETAIL".
_OLDER_CAUSES: Final[dict[Cause, str]] = {
    "response_too_large": ".*read less in one transaction$",  # before 0.8.0
    "blocked_by_key": "lock_held: the lock is blocked by ",  # before 0.10.0
    "no_quorum": "(no_leader|not_ready|commit_timeout): .*NO QUORUM",  # before 0.11.0
    "upgrade_required": "not_ready: .*upgrade all members first$",  # before 0.11.0
}


def older_cause(code: str, detail: str) -> Cause | None:
    """Returns the cause that a current node would have sent with an older node's error."""
    text = f"{code}: {detail}"
    return next((cause for cause, pattern in _OLDER_CAUSES.items() if re.match(pattern, text)), None)


def lacks_queues(detail: str) -> bool:
    """Whether a node is too old for `/v1/queues`. In that case newer members of its cluster reject the
    request too, so no attempt can have been applied."""
    return re.match(_route("/v1/queues/"), detail) is not None


def with_needed_release(detail: str) -> str:
    """Returns the detail of a node's error, preceded by the remedy if that node is too old."""
    for name, release, error_pattern in _FEATURES:
        if re.match(error_pattern, detail):
            return f"{name} needs raftkv {release} or later, so upgrade the nodes (server error: {detail})"
    return detail
