"""The query parameters that the routes of `routes/` share."""

from __future__ import annotations

from raftkv.kv.long_lived import TTL_MS_MAX
from raftkv.kv.operations.parameter import Parameter

KEY = Parameter("key", "key", "The key, for when a proxy would alter it in the path.")
TIMEOUT = Parameter("timeout", "seconds", "Maximum time to wait, such as 2.5 or 500ms.", default="5")
CONSISTENCY = Parameter(
    "consistency",
    "choice",
    "linearizable: sees every previously acknowledged write. stale: reads this node's local state.",
    choices=("linearizable", "stale"),
    default="linearizable",
)
MIN_REVISION = Parameter("min_revision", "integer", "Wait until this node has applied this revision.")
MAX_STALENESS = Parameter(
    "max_staleness_ms", "integer", "Fail with 503 if this node's data may be older than this."
)
FRESHNESS = (CONSISTENCY, MIN_REVISION, MAX_STALENESS)
IF_REVISION = Parameter(
    "if_revision", "integer", "Only if the key is at this revision; 0: only if it doesn't exist."
)
FORMAT = Parameter(
    "format",
    "choice",
    "raw: the value's bytes. json: with its revisions and content type.",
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
PREFIX = Parameter("prefix", "bytes", "Only keys with this prefix.")
GLOB = Parameter(
    "glob",
    "glob",
    "Only keys that match this pattern. `*` stays within a segment of a path, and `**` does not.",
)
EXCLUDE = Parameter(
    "exclude", "text", "A check to skip, such as linearizable_read. It may be repeated.", repeated=True
)
VERBOSE = Parameter("verbose", "boolean", "Show each check.")
DRY_RUN = Parameter("dry_run", "boolean", "Show the effect on the quorum, and change nothing.")

VIEW = Parameter(
    "view",
    "choice",
    "node: as this node sees them. leader: as the leader does, with match_index and lag.",
    choices=("node", "leader"),
    default="node",
)

REVISION = Parameter("revision", "integer", "Read at this revision. 410 if it is too old.")
AFTER = Parameter("after", "integer", "Start after this revision. 410 if it is too old.")
POLL = Parameter("after", "integer", "Wait for a change after this revision. 304 if there is none in time.")
PREVIOUS = Parameter("previous", "boolean", "Also send the item that each change replaced.")

START = Parameter("start", "bytes", "Start of the range, inclusive.")
END = Parameter("end", "bytes", "End of the range, exclusive.")
RANGE = (Parameter("key", "key", "Only this key."), PREFIX, START, END)
FENCE = (
    Parameter("lock", "key", "Only while `token` holds this lock."),
    Parameter("token", "integer", "The fencing token of the lock's holder."),
)
IDEMPOTENCY_TTL = Parameter(
    "idempotency_ttl",
    "ttl",
    "Keep the Idempotency-Key this long instead of 2 minutes: 1h, 24h, at most 7d.",
    maximum=TTL_MS_MAX,
)
