"""The tables of limits: those that a flag sets, and the constants that a user can run into."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from raftkv.api.etcd.transport import gateway, grpc
from raftkv.api.http.app import OPS_CONNECTIONS_MAX
from raftkv.api.http.http2 import FREE_CALLS_MAX
from raftkv.api.pipeline.accounting import WATCHES_PER_SLOT
from raftkv.api.pipeline.token_slots import TOKENS_RESERVED
from raftkv.api.rest.admin.quotas import HELD_LEASES_MAX
from raftkv.backup.tiered.resolver import HELD_BYTES_MAX, STREAM_FETCH_S
from raftkv.client.retry import IN_FLIGHT_MAX
from raftkv.client.transport import requests
from raftkv.config.kinds import MEMBERS_MAX, format_size
from raftkv.config.limits import (
    ETCD_VALUE_BYTES_MAX,
    KIB,
    LASTING_HISTORY_BYTES_MAX,
    LIMIT_BY_NAME,
    TIB,
    Limit,
)
from raftkv.kv import glob, idempotency, leases, long_lived, queue_allowance, quotas, tokens
from raftkv.kv.history import summaries
from raftkv.objects.replica import QUEUED_CALLS_MAX
from raftkv.service import lock_queue
from raftkv.service.reads.scans import EXAMINED_KEYS_MAX
from raftkv.system.durations import format_duration

ETCD = "After the first write or watch through the etcd API, the default becomes"
# Details that would make the help of a flag too long.
NOTES = {
    "value_bytes_max": "While this setting is 1MiB, there is one exception: transactions, batches and the "
    f"etcd API accept values of up to {ETCD_VALUE_BYTES_MAX / (1 << 20)} MiB.",
    "transaction_operations_max": "Equivalent to `--max-txn-ops` in etcd.",
    "transaction_keys_max": "Only the comparisons and the selected branch are counted. Revision comparisons "
    "do not read values, so five compared keys count as one.",
    "list_bytes_max": "For a transaction that contains writes, the responses of both branches must fit "
    "within this limit.",
    "connections_max": f"Each HTTP/2 request counts as one connection, as does each group of "
    f"{WATCHES_PER_SLOT} watches on a stream.",
    "write_bytes_in_flight_max": "Also limits the size of a transaction response in the etcd API.",
    "history_changes_max": f"{ETCD} {LIMIT_BY_NAME['history_changes_max'].maximum:,}.",
    "history_bytes_max": f"{ETCD} 1/16 of the memory, up to {format_size(LASTING_HISTORY_BYTES_MAX)}.",
    "history_seconds_max": f"{ETCD} unlimited.",
}


class Section(NamedTuple):
    """A row is the name of a configurable limit, or the description and value of a fixed one."""

    rows: list[str | tuple[str, int | str]]
    explanation: str = ""


SECTIONS = {
    "Maximum key and value size": Section(
        [
            "key_bytes_max",
            "value_bytes_max",
            "large_value_bytes_max",
            "content_type_bytes_max",
        ],
    ),
    "Operations on multiple keys": Section(
        [
            "transaction_operations_max",
            "transaction_keys_max",
            (
                "Total size of the offloaded values that a transaction reads in order to append to them, "
                "sort by them, or evaluate a less-than or greater-than comparison.",
                format_size(HELD_BYTES_MAX),
            ),
            "body_bytes_max",
            "list_items_max",
            "list_bytes_max",
            ("Length of a glob pattern, in characters.", glob.GLOB_CHARACTERS_MAX),
            ("Number of keys scanned per page when matching a pattern.", EXAMINED_KEYS_MAX),
            "delete_keys_max",
            "batch_line_bytes_max",
            "batch_in_flight_max",
            "exports_max",
        ],
        "A batch with a digest header is held in memory and verified before its first line is executed. If "
        "it is larger than a quarter of `--buffered-body-bytes-max` (64MiB by default), it is executed as it "
        "arrives, and a mismatch aborts the response. The executed lines remain in effect, so the "
        "`outcome` of the error is `unknown`.",
    ),
    "Members, memory and disk": Section(
        [
            ("Number of members in a cluster.", MEMBERS_MAX),
            "memory_bytes_max",
            "quota_bytes",
            "disk_free_bytes_min",
            "memory_available_bytes_min",
            "value_cache_bytes_max",
        ],
        "A node attributes a memory shortage to other processes if its own usage is below both "
        "`--memory-bytes-max` and roughly half of the host or container memory. The page cache is counted "
        "as free memory.\n\n"
        "As free [disk space](../operate/troubleshooting.md#disk-full) decreases, a node responds in "
        "stages. The minimum is `--disk-free-bytes-min`.\n\n"
        "| Free space after the next snapshot | Node behavior |\n"
        "|---|---|\n"
        "| Less than 256 MiB or 64 inodes | Raises the `disk_low` alarm. |\n"
        "| Less than 64 MiB above the minimum | Retains one snapshot instead of two, and fewer journal "
        "entries. |\n"
        "| Below the minimum because of the journal or revision history | Rejects writes that add data "
        "with HTTP 429 for up to 10 seconds while it reclaims space. |\n"
        "| Below the minimum for any other reason, or fewer than 16 inodes | Raises the `no_room` alarm, "
        "rejects writes that add data with HTTP 507, and truncates the revision history. |\n"
        "| Less than 4 MiB | Rejects all requests that write a value. |\n"
        "| None, and the disk is already too full to append to the journal | Serves only stale reads until "
        "space is available. |",
    ),
    "Quotas": Section(
        [
            ("Number of prefixes with a quota.", quotas.PREFIX_QUOTAS_MAX),
            ("Existing leases counted when a quota is first set on a token.", HELD_LEASES_MAX),
            ("Keys by which queue workers can exceed a full quota.", queue_allowance.ALLOWANCE_KEYS),
        ],
    ),
    "History": Section(
        ["history_changes_max", "history_bytes_max", "history_seconds_max"],
        "When the [revision history](../guide/watches-leases-locks.md#revision-history-and-compaction) "
        "exceeds any of these limits, the oldest "
        "changes are discarded. In both the HTTP API and the etcd API, a watch, cursor or historical "
        "read remains valid if none of the discarded changes affect its keys.\n\n"
        f"For this, the cluster tracks the last {summaries.INTERVAL_KEYS_MAX} keys whose changes were "
        "discarded, separately for each prefix with a quota and each range between those, up to "
        f"{summaries.ALL_KEYS_MAX:,} keys in total. If other keys under your prefix change frequently, also "
        "[save the progress of your watch](python-client-behavior.md#interrupted-watches-and-listings).\n\n"
        "An explicit compaction invalidates all watches at earlier revisions, regardless of their keys. "
        "After a restore, a cursor is valid only if its revision is within the retained cluster-wide "
        "history.",
    ),
    "Watches, leases and locks": Section(
        [
            ("Total memory for watches. Each watch uses about 2 KB.", "25% of (node memory minus 96MiB)"),
            (
                "Total number of leases and keys with their own TTL, excluding reserved capacity.",
                leases.LEASES_MAX,
            ),
            ("Number of clients that a request for one lock can show.", lock_queue.READ_CLAIMS_MAX),
        ],
        "When the lease limit is reached, teams with fewer than 100,000 keys share a reserve of 100,000 "
        "additional leases. A further 100,000 are reserved for locks and explicitly created leases. For "
        "this purpose, a key belongs to the team identified by the longest matching prefix that has a "
        "quota, or by its top-level prefix if no quota applies.",
    ),
    "Idempotency keys": Section(
        [
            ("Minimum retention of an idempotency key.", format_duration(idempotency.KEEP_MS, "ms")),
            ("Maximum `idempotency_ttl`.", format_duration(long_lived.TTL_MS_MAX, "ms")),
            ("Sequence numbers retained per sequence, counting back from the highest.", idempotency.WINDOW),
            "idempotency_bytes_max",
        ],
        "Without `idempotency_ttl`, an "
        "[idempotency key](../guide/http-api.md#idempotency-keys-and-safe-retries) of the form `NAME/NUMBER` "
        "is part of a *sequence* if `NAME` is 16 lowercase hexadecimal digits, optionally followed by a "
        "hyphen and a number. The Python client uses such keys. A sequence expires "
        f"{idempotency.KEEP_MS // 60_000} to {2 * idempotency.KEEP_MS // 60_000} minutes after its last "
        "write. The header `Raftkv-Acknowledged: 17` lets the cluster discard the responses to `NAME/1` "
        "through `NAME/17` earlier, but does not cancel those requests. A duplicate of one of them, or a "
        "number that is too old to be retained, is rejected with 422 `idempotency_expired`.\n\n"
        "If several tokens fill their shares of the memory, a large response may not fit. In that case, have "
        "those clients acknowledge their responses, or raise the limit. Deletes may exceed it by 50%.\n\n"
        "A key with an `idempotency_ttl` uses about 330 bytes on every node, plus any values in its "
        "response, and outlives its token. A token can store about 400,000 of them by default, or 16,000 if "
        "`--memory-bytes-max` is 256MiB, and `raftkv usage` shows how many it has. Further ones are rejected "
        "with 507, as they are if a voter is low on disk space or memory.",
    ),
    "Tokens and roles": Section(
        [
            ("Total number of tokens and users.", tokens.TOKENS_MAX),
            ("Number of roles.", tokens.ROLES_MAX),
            ("Grants per token, or per role defined through the HTTP API.", tokens.GRANTS_MAX),
            ("Permissions per role defined through the etcd API.", tokens.PERMISSIONS_MAX),
        ],
        f"To prevent one team from exhausting the token limit, {TOKENS_RESERVED} slots are reserved: "
        f"{TOKENS_RESERVED // 2} for cluster administrators, and {TOKENS_RESERVED // 2} for teams with few "
        "tokens. A team can use the second reserve only while it has fewer tokens than there are free "
        "slots in that reserve.",
    ),
    "Timeouts": Section(
        [
            "timeout_seconds",
            "timeout_seconds_max",
            "header_seconds_max",
            "body_bytes_per_second_min",
            "idle_seconds_max",
            "write_stall_seconds_max",
            ("Backup store timeout during an export or download.", format_duration(STREAM_FETCH_S)),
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
            (
                "Concurrent short-lived requests per HTTP/2 connection. Clients queue additional requests.",
                FREE_CALLS_MAX,
            ),
            ("Size of a request on a gRPC stream.", format_size(grpc.STREAMED_BYTES_MAX)),
            ("Requests per stream in the etcd JSON gateway.", gateway.STREAM_REQUESTS_MAX),
        ],
        "After a client reads a large value over TLS, its connection keeps about 0.3 MB of buffers until it "
        "is closed. Writing a large value can leave more. These buffers are not part of "
        "`--buffered-body-bytes-max`, so use `--connections-max` to bound them.",
    ),
    "The Python client": Section(
        [
            (
                "Maximum `timeout_s`. Ensures that retries stop before the idempotency key expires.",
                format_duration(requests.TIMEOUT_SECONDS_MAX),
            ),
            (
                "Concurrent reads and other short-lived requests per client. Additional requests are queued.",
                requests.BRIEF_REQUESTS_MAX,
            ),
            ("Concurrent writes per client. Additional writes are queued.", IN_FLIGHT_MAX),
            (
                "Concurrent watch creation requests per client. Additional requests are queued.",
                requests.STARTING_WATCHES_MAX,
            ),
            ("Queued calls per `Replica`.", QUEUED_CALLS_MAX),
        ]
    ),
}


def limit_rows(section: Section) -> Iterator[tuple[str, str, str]]:
    """Yields (description, default, flag and range)."""
    for row in section.rows:
        if isinstance(row, str):
            limit = LIMIT_BY_NAME[row]
            text = f"{limit.help.removeprefix('Maximum ')} {NOTES.get(row, '')}".rstrip()
            text = re.sub(r"(?<!\S)(--[\w-]+|\?timeout=|idempotency_ttl)", r"`\1`", text)
            setting = f"`{limit.flag}`, {_range(limit)}"
            yield text[0].upper() + text[1:], _amount(limit, limit.default), setting
        else:
            description, value = row
            yield description, f"{value:,}" if isinstance(value, int) else value, "fixed"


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
