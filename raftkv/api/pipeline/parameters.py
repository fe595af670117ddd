"""The query parameters that the routes of `routes/` share."""

from __future__ import annotations

from raftkv.kv.long_lived import TTL_MS_MAX
from raftkv.kv.operations.parameter import Parameter

KEY = Parameter(
    "key", "key", "The key to operate on. Use this parameter if a proxy would rewrite the key in the path."
)
TIMEOUT = Parameter(
    "timeout", "seconds", "Request timeout, in seconds or with a unit, such as `2.5` or `500ms`.", default="5"
)
CONSISTENCY = Parameter(
    "consistency",
    "choice",
    "Read consistency. A `linearizable` read reflects all previously acknowledged writes. A `stale` read "
    "returns the local state of the node.",
    choices=("linearizable", "stale"),
    default="linearizable",
)
MIN_REVISION = Parameter("min_revision", "integer", "Wait until the node has applied at least this revision.")
MAX_STALENESS = Parameter(
    "max_staleness_ms",
    "integer",
    "Return 503 if the data on the node may be more than this many milliseconds out of date.",
)
FRESHNESS = (CONSISTENCY, MIN_REVISION, MAX_STALENESS)
IF_REVISION = Parameter(
    "if_revision",
    "integer",
    "Compare-and-swap: write only if the key was last modified at this revision. If 0, the key must not "
    "exist.",
)
FORMAT = Parameter(
    "format",
    "choice",
    "Response format. `raw` returns only the value. `json` also returns its revisions and content type.",
    choices=("raw", "json"),
)
LIMIT = Parameter(
    "limit", "integer", "Maximum number of items per page.", minimum=1, default="1000", limit="list_items_max"
)
DELETE_LIMIT = Parameter(
    "limit",
    "integer",
    "Maximum number of keys to delete.",
    minimum=1,
    default="10000",
    limit="delete_keys_max",
)
PREFIX = Parameter("prefix", "bytes", "Select only keys with this prefix.")
GLOB = Parameter(
    "glob",
    "glob",
    "Select only keys that match this pattern. `*` matches within one path segment, and `**` matches across "
    "segments.",
)
EXCLUDE = Parameter(
    "exclude", "text", "Name of a check to skip, such as `linearizable_read`. Can be repeated.", repeated=True
)
VERBOSE = Parameter("verbose", "boolean", "Include the result of each check.")
DRY_RUN = Parameter("dry_run", "boolean", "Report the effect on the quorum without applying the change.")

VIEW = Parameter(
    "view",
    "choice",
    "Source of the member list. `node` returns the view of this node. `leader` returns the view of the "
    "leader, which includes `match_index` and `lag`.",
    choices=("node", "leader"),
    default="node",
)

REVISION = Parameter("revision", "integer", "Read at this revision. Returns 410 if it has been compacted.")
AFTER = Parameter("after", "integer", "Start after this revision. Returns 410 if it has been compacted.")
POLL = Parameter(
    "after",
    "integer",
    "Long polling: wait for a change after this revision. Returns 304 if nothing changes before the timeout.",
)
PREVIOUS = Parameter("previous", "boolean", "Include the previous item with each change.")

START = Parameter("start", "bytes", "Start of the range, inclusive.")
END = Parameter("end", "bytes", "End of the range, exclusive.")
RANGE = (Parameter("key", "key", "Select only this key."), PREFIX, START, END)
FENCE = (
    Parameter("lock", "key", "Name of a lock. The write is applied only if `token` still holds this lock."),
    Parameter("token", "integer", "Fencing token of the lock holder."),
)
IDEMPOTENCY_TTL = Parameter(
    "idempotency_ttl",
    "ttl",
    "How long to retain the idempotency key, such as `1h` or `24h`, up to `7d`. If omitted, it is retained "
    "for 2 minutes.",
    maximum=TTL_MS_MAX,
)
