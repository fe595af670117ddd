"""The rows of the table of limits: those that a flag sets, and the constants that a user can run into."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.api.ledger import WATCHES_PER_SLOT
from raftkv.client.transport import connections, requests
from raftkv.config.kinds import MEMBERS_MAX, format_size
from raftkv.config.limits import ETCD_VALUE_BYTES_MAX, LASTING_HISTORY_BYTES_MAX, LIMIT_BY_NAME, LIMITS
from raftkv.config.settings import SETTING_BY_NAME
from raftkv.etcd.transport import gateway, grpc
from raftkv.http.app import OPS_CONNECTIONS_MAX
from raftkv.http.http2 import FREE_CALLS_MAX
from raftkv.kv import glob, leases, quotas, tokens
from raftkv.objects.replica import QUEUED_CALLS_MAX
from raftkv.service.reads.scans import EXAMINED_KEYS_MAX
from raftkv.values.resolver import HELD_BYTES_MAX

ETCD = "Once etcd's clients have written or watched, the default is"
# Details that would make the help of a flag too long.
NOTES = {
    "value_bytes_max": "Unless you change it, transactions, batches and etcd's API take "
    f"{ETCD_VALUE_BYTES_MAX / (1 << 20)} MiB.",
    "transaction_operations_max": "In etcd, this is `--max-txn-ops`.",
    "transaction_keys_max": "Only the comparisons and the branch that would run count. Comparing the "
    "revisions of five keys counts as one key, because it reads no values.",
    "list_bytes_max": "Both branches of a write must fit.",
    "connections_max": f"Each HTTP/2 request counts as one, and so do {WATCHES_PER_SLOT} watches on it.",
    "write_bytes_in_flight_max": "It also limits the response of a transaction in etcd's API.",
    "history_changes_max": f"{ETCD} {LIMIT_BY_NAME['history_changes_max'].maximum:,}.",
    "history_bytes_max": f"{ETCD} a sixteenth of the memory, up to {format_size(LASTING_HISTORY_BYTES_MAX)}.",
    "history_seconds_max": f"{ETCD} unlimited.",
}
FIXED: dict[str, int | str] = {
    "Members.": MEMBERS_MAX,
    "Leases, including one for each key with a TTL, before a [reserve](teams.md).": leases.LEASES_MAX,
    "Keys below the name of a lock or an election.": leases.LOCK_KEYS_MAX,
    "Tokens and users.": tokens.TOKENS_MAX,
    "Grants of a token.": tokens.GRANTS_MAX,
    "Roles.": tokens.ROLES_MAX,
    "Permissions of a role.": tokens.PERMISSIONS_MAX,
    "Prefixes with a quota.": quotas.PREFIX_QUOTAS_MAX,
    "Characters of a pattern.": glob.GLOB_CHARACTERS_MAX,
    "Keys that one page examines for a pattern.": EXAMINED_KEYS_MAX,
    "Cold values that one transaction appends to, orders or sorts by.": format_size(HELD_BYTES_MAX),
    "Memory of all watches, at about 2 KB each.": "a quarter of the node's",
    "Short requests on one HTTP/2 connection. The client queues the rest.": FREE_CALLS_MAX,
    "Connections to `--ops-listen`.": OPS_CONNECTIONS_MAX,
    "Size of a request on a gRPC stream.": format_size(grpc.STREAMED_BYTES_MAX),
    "Requests of a stream in etcd's JSON gateway.": gateway.STREAM_REQUESTS_MAX,
    "Short requests in flight in one Python client. The rest wait.": connections.BRIEF_REQUESTS_MAX,
    "Watches that one Python client starts at once. The rest wait.": connections.STARTING_WATCHES_MAX,
    "`timeout_s` of the Python client.": int(requests.TIMEOUT_SECONDS_MAX),
    "Queued calls of a `Replica`.": QUEUED_CALLS_MAX,
}


def limits() -> Iterator[tuple[str, str, str, str]]:
    """Yields (description, default, flag, range)."""
    for limit in LIMITS:
        setting = SETTING_BY_NAME[limit.name]
        description = f"{setting.help} {NOTES.get(limit.name, '')}".rstrip()
        yield description, setting.default_text, f"`{setting.flag}`", setting.kind.expected
    for description, value in FIXED.items():
        yield description, f"{value:,}" if isinstance(value, int) else value, "", "fixed"
