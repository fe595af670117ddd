"""The tables of limits: those that a flag sets, and the constants that a user can run into."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from raftkv.api.ledger import WATCHES_PER_SLOT
from raftkv.api.token_slots import TOKENS_KEPT
from raftkv.client.transport import connections, requests
from raftkv.config.durations import format_duration
from raftkv.config.kinds import MEMBERS_MAX, format_size
from raftkv.config.limits import (
    ETCD_VALUE_BYTES_MAX,
    KIB,
    LASTING_HISTORY_BYTES_MAX,
    LIMIT_BY_NAME,
    TIB,
    Limit,
)
from raftkv.etcd.transport import gateway, grpc
from raftkv.http.app import OPS_CONNECTIONS_MAX
from raftkv.http.http2 import FREE_CALLS_MAX
from raftkv.kv import glob, idempotency, leases, long_lived, quotas, tokens
from raftkv.kv.history import traces
from raftkv.objects.replica import QUEUED_CALLS_MAX
from raftkv.rest.admin.quotas import HELD_LEASES_MAX
from raftkv.service.reads.scans import EXAMINED_KEYS_MAX
from raftkv.values.resolver import HELD_BYTES_MAX, STREAM_FETCH_S

ETCD = "Once etcd's clients have written or watched, the default is"
# Details that would make the help of a flag too long.
NOTES = {
    "value_bytes_max": "While it is 1MiB, even explicitly, transactions, batches and etcd's API take "
    f"{ETCD_VALUE_BYTES_MAX / (1 << 20)} MiB.",
    "transaction_operations_max": "In etcd, this is `--max-txn-ops`.",
    "transaction_keys_max": "Only the comparisons and the branch that would run count. Comparing the "
    "revisions of five keys counts as one key, because it reads no values.",
    "list_bytes_max": "If a transaction writes, the responses of both of its branches must fit.",
    "connections_max": f"Each HTTP/2 request counts as one, and so do {WATCHES_PER_SLOT} watches on it.",
    "write_bytes_in_flight_max": "It also limits the response of a transaction in etcd's API.",
    "history_changes_max": f"{ETCD} {LIMIT_BY_NAME['history_changes_max'].maximum:,}.",
    "history_bytes_max": f"{ETCD} a sixteenth of the memory, up to {format_size(LASTING_HISTORY_BYTES_MAX)}.",
    "history_seconds_max": f"{ETCD} unlimited.",
}


class Section(NamedTuple):
    """A row is the name of a configurable limit, or the description and value of a fixed one."""

    rows: list[str | tuple[str, int | str]]
    explanation: str = ""


SECTIONS = {
    "Keys and values": Section(
        [
            "key_bytes_max",
            "value_bytes_max",
            "large_value_bytes_max",
            "content_type_bytes_max",
        ]
    ),
    "Transactions, lists and batches": Section(
        [
            "transaction_operations_max",
            "transaction_keys_max",
            ("Cold values that one transaction appends to, orders or sorts by.", format_size(HELD_BYTES_MAX)),
            "body_bytes_max",
            "list_items_max",
            "list_bytes_max",
            ("Characters of a pattern.", glob.GLOB_CHARACTERS_MAX),
            ("Keys that one page examines for a pattern.", EXAMINED_KEYS_MAX),
            "delete_keys_max",
            "batch_line_bytes_max",
            "batch_in_flight_max",
            "exports_max",
        ]
    ),
    "Members, memory and disk": Section(
        [
            ("Members of a cluster.", MEMBERS_MAX),
            "memory_bytes_max",
            "quota_bytes",
            ("Prefixes with a quota.", quotas.PREFIX_QUOTAS_MAX),
            "disk_free_bytes_min",
            "memory_available_bytes_min",
            "value_cache_bytes_max",
        ]
    ),
    "History": Section(
        ["history_changes_max", "history_bytes_max", "history_seconds_max"],
        "The [history](coordination.md#the-past) drops its oldest changes when it exceeds any of these. "
        "A watch [goes on](teams.md#what-teams-share) if none of the dropped changes concerned it. To know "
        f"that, the cluster remembers the last {traces.ZONE_KEYS_MAX} keys with dropped changes for each "
        f"prefix with a quota, and for each range between them, but at most {traces.ALL_KEYS_MAX:,} in all.",
    ),
    "Watches, leases and locks": Section(
        [
            ("Memory of all watches, at about 2 KB each.", "a quarter of the node's"),
            (
                "Leases and keys with their own TTL, together. Beyond it, a "
                "[reserve](teams.md#what-teams-share) remains for locks and small teams.",
                leases.LEASES_MAX,
            ),
            ("Existing leases that are counted when their token first gets a quota.", HELD_LEASES_MAX),
            ("Keys below the name of a lock or an election.", leases.LOCK_KEYS_MAX),
        ]
    ),
    "Idempotency keys": Section(
        [
            ("Time for which a key is kept at least.", format_duration(idempotency.KEEP_MS, "ms")),
            ("Longest `idempotency_ttl`.", format_duration(long_lived.TTL_MS_MAX, "ms")),
            ("Numbers of a sequence that are kept, counted down from the highest.", idempotency.WINDOW),
            "idempotency_bytes_max",
        ],
        "Without `idempotency_ttl`, an [idempotency key](http.md#exactly-once) of the form `NAME/NUMBER` "
        "belongs to a *sequence*, as the Python client's keys do. A sequence is forgotten "
        f"{idempotency.KEEP_MS // 60_000} to {2 * idempotency.KEEP_MS // 60_000} minutes after its last "
        "write. When the memory for these short-lived keys is full, deletes may use half as much again.\n\n"
        "A key with an `idempotency_ttl` takes about 330 bytes on every node, plus any values in its "
        "response. It stays until it expires, even if its token is revoked. `raftkv usage` shows who holds "
        "such keys.\n\n"
        "A token may hold as much as remains free, so a single token gets half of the limit. That is about "
        "400,000 keys by default, and 16,000 with a `--memory-bytes-max` of 256MiB. Beyond that, its writes "
        "with an `idempotency_ttl` get 507, and its other writes go on. They also get 507 while disk space "
        "is low, or once the token holds as much memory as a voter can still spare.",
    ),
    "Tokens and roles": Section(
        [
            ("Tokens and users.", tokens.TOKENS_MAX),
            ("Roles.", tokens.ROLES_MAX),
            ("Grants of a token, or of a role that is set through the native API.", tokens.GRANTS_MAX),
            ("Permissions of a role that is set through etcd's API.", tokens.PERMISSIONS_MAX),
        ],
        f"No team can take all tokens. The last {TOKENS_KEPT // 2} are for administrators of every key. Of "
        f"the {TOKENS_KEPT // 2} before those, a team gets one only while more of them are free than it has "
        "tokens.",
    ),
    "Timeouts": Section(
        [
            "timeout_seconds",
            "timeout_seconds_max",
            "header_seconds_max",
            "body_bytes_per_second_min",
            "idle_seconds_max",
            "write_stall_seconds_max",
            ("Time that a running export or download waits for the store.", format_duration(STREAM_FETCH_S)),
            "tls_handshake_seconds_max",
            "raft_handshake_seconds_max",
        ]
    ),
    "Connections and requests": Section(
        [
            "connections_max",
            ("Connections to `--ops-listen`.", OPS_CONNECTIONS_MAX),
            "writes_in_flight_max",
            "write_bytes_in_flight_max",
            "reads_in_flight_max",
            "buffered_body_bytes_max",
            "request_line_bytes_max",
            "header_bytes_max",
            "headers_max",
            ("Short requests on one HTTP/2 connection. The client queues the rest.", FREE_CALLS_MAX),
            ("Size of a request on a gRPC stream.", format_size(grpc.STREAMED_BYTES_MAX)),
            ("Requests of a stream in etcd's JSON gateway.", gateway.STREAM_REQUESTS_MAX),
        ]
    ),
    "The Python client": Section(
        [
            (
                "Longest `timeout_s`, so that retries end before their idempotency key expires.",
                format_duration(requests.TIMEOUT_SECONDS_MAX),
            ),
            ("Short requests in flight in one client. The rest wait.", connections.BRIEF_REQUESTS_MAX),
            ("Watches that one client starts at once. The rest wait.", connections.STARTING_WATCHES_MAX),
            ("Queued calls of a `Replica`.", QUEUED_CALLS_MAX),
        ]
    ),
}


def limit_rows(section: Section) -> Iterator[tuple[str, str, str, str]]:
    """Yields (description, default, flag, range)."""
    for row in section.rows:
        if isinstance(row, str):
            limit = LIMIT_BY_NAME[row]
            text = f"{limit.help.removeprefix('Maximum ')} {NOTES.get(row, '')}".rstrip()
            text = re.sub(r"(?<!\S)(--[\w-]+|\?timeout=|idempotency_ttl)", r"`\1`", text)
            yield text[0].upper() + text[1:], _amount(limit, limit.default), f"`{limit.flag}`", _range(limit)
        else:
            description, value = row
            yield description, f"{value:,}" if isinstance(value, int) else value, "", "fixed"


def _range(limit: Limit) -> str:
    """Leaves out a maximum that no installation reaches, such as a pebibyte or 68 years."""
    is_open = limit.maximum > (TIB if limit.unit == "bytes" else 10**9)
    return _amount(limit, limit.minimum) + (" or more" if is_open else f" to {_amount(limit, limit.maximum)}")


def _amount(limit: Limit, value: int) -> str:
    match limit.unit:
        case "bytes":
            return f"{value}B" if 0 < value < KIB else format_size(value)
        case "bytes_per_second":
            return f"{value:,} B/s"
        case "seconds":
            return format_duration(value)
        case "count":
            return f"{value:,}"
