"""Declares every API limit with its default, unit, flag and description. No I/O.

The code reads `Limits`. `LIMITS` is the same list as a table, for `/v1/limits`, the flags and the
documentation. Error messages take a limit's flag from here.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import Literal

Unit = Literal["bytes", "seconds", "bytes_per_second", "count"]


@dataclass(frozen=True, slots=True)
class Limit:
    name: str
    default: int
    least: int
    most: int
    unit: Unit
    help: str

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")


@dataclass(frozen=True, slots=True)
class Limits:
    """The effective limits. Every field has a row of the same name in `LIMITS`."""

    key_bytes_max: int = 4096
    value_bytes_max: int = 1 << 20
    large_value_bytes_max: int = 5 << 30
    value_cache_bytes_max: int = 256 << 20
    content_type_bytes_max: int = 256
    body_bytes_max: int = 4 << 20
    batch_line_bytes_max: int = 4 << 20
    batch_in_flight_max: int = 256
    transaction_operations_max: int = 128
    list_items_max: int = 1000
    list_bytes_max: int = 8 << 20
    delete_keys_max: int = 10_000
    exports_max: int = 4
    request_line_bytes_max: int = 16 << 10
    header_bytes_max: int = 32 << 10
    headers_max: int = 64
    header_seconds_max: int = 10
    body_bytes_per_second_min: int = 1024
    idle_seconds_max: int = 75
    write_stall_seconds_max: int = 60
    connections_max: int = 10_000
    buffered_body_bytes_max: int = 256 << 20
    writes_in_flight_max: int = 10_000
    write_bytes_in_flight_max: int = 64 << 20
    reads_in_flight_max: int = 20_000
    timeout_seconds_max: int = 60
    timeout_seconds: int = 5
    idempotency_bytes_max: int = 256 << 20
    history_changes_max: int = 100_000
    history_bytes_max: int = 64 << 20
    history_seconds_max: int = 86_400
    memory_bytes_max: int = 0
    quota_bytes: int = 0
    disk_free_bytes_min: int = 64 << 20
    memory_available_bytes_min: int = 64 << 20
    tls_handshake_seconds_max: int = 5
    raft_handshake_seconds_max: int = 5

    def flag(self, name: str) -> str:
        return LIMIT_BY_NAME[name].flag

    @property
    def etcd_value_bytes_max(self) -> int:
        """etcd's clients expect its limit of 1.5 MiB, unless the operator has chosen another one."""
        is_default = self.value_bytes_max == LIMIT_BY_NAME["value_bytes_max"].default
        return 3 << 19 if is_default else self.value_bytes_max


LIMITS: tuple[Limit, ...] = (
    Limit("key_bytes_max", 4096, 1, 4096, "bytes", "Bytes of a key."),
    Limit(
        "value_bytes_max",
        1 << 20,
        1,
        8 << 20,
        "bytes",
        "Bytes of a value. Larger ones need --values-in-store.",
    ),
    Limit(
        "large_value_bytes_max",
        5 << 30,
        1,
        1 << 40,
        "bytes",
        "Bytes of a value that is streamed to the store, with --values-in-store.",
    ),
    Limit(
        "value_cache_bytes_max",
        256 << 20,
        0,
        1 << 50,
        "bytes",
        "Memory for the cache of cold values, with --values-in-store.",
    ),
    Limit("content_type_bytes_max", 256, 32, 1024, "bytes", "Bytes of a stored Content-Type."),
    Limit("body_bytes_max", 4 << 20, 1024, 32 << 20, "bytes", "Bytes of a JSON body, such as a transaction."),
    Limit("batch_line_bytes_max", 4 << 20, 1024, 64 << 20, "bytes", "Bytes of one line of a batch."),
    Limit("batch_in_flight_max", 256, 1, 10_000, "count", "Lines of one batch in progress at once."),
    Limit(
        "transaction_operations_max",
        128,
        1,
        1024,
        "count",
        "Operations of a transaction, in all three lists.",
    ),
    Limit("list_items_max", 1000, 1, 100_000, "count", "Items on one page of a list."),
    Limit(
        "list_bytes_max",
        8 << 20,
        1024,
        256 << 20,
        "bytes",
        "Bytes of keys and values on one page, and in the answer of a transaction.",
    ),
    Limit("delete_keys_max", 10_000, 1, 100_000, "count", "Keys that one prefix delete removes."),
    Limit("exports_max", 4, 1, 100, "count", "Exports at once. Each keeps one revision in memory."),
    Limit("request_line_bytes_max", 16 << 10, 1024, 1 << 20, "bytes", "Bytes of a request line."),
    Limit("header_bytes_max", 32 << 10, 1024, 1 << 20, "bytes", "Bytes of all headers of a request."),
    Limit("headers_max", 64, 8, 1024, "count", "Headers of a request."),
    Limit(
        "header_seconds_max",
        10,
        1,
        600,
        "seconds",
        "Time from a request's first byte to the end of its headers.",
    ),
    Limit(
        "body_bytes_per_second_min",
        1024,
        1,
        1 << 30,
        "bytes_per_second",
        "Slowest rate of a request's body. After --header-seconds-max, slower ones are cut off.",
    ),
    Limit("idle_seconds_max", 75, 1, 3600, "seconds", "Time until a connection without requests is closed."),
    Limit(
        "write_stall_seconds_max",
        60,
        1,
        3600,
        "seconds",
        "Time until a client that stops reading its answer is cut off.",
    ),
    Limit(
        "connections_max",
        10_000,
        10,
        1_000_000,
        "count",
        "Client connections, from all addresses together. Idle ones make room for new ones.",
    ),
    Limit(
        "buffered_body_bytes_max",
        256 << 20,
        1 << 20,
        1 << 40,
        "bytes",
        "Bytes of unfinished requests and unread answers in memory.",
    ),
    Limit("writes_in_flight_max", 10_000, 1, 1_000_000, "count", "Writes that wait for their commit."),
    Limit("write_bytes_in_flight_max", 64 << 20, 1 << 20, 1 << 40, "bytes", "Bytes of those writes."),
    Limit(
        "reads_in_flight_max",
        20_000,
        1,
        1_000_000,
        "count",
        "Linearizable reads that wait for the leader's confirmation.",
    ),
    Limit("timeout_seconds_max", 60, 1, 3600, "seconds", "Longest ?timeout= that a request may ask for."),
    Limit("timeout_seconds", 5, 1, 600, "seconds", "Timeout of a request that has no ?timeout=."),
    Limit(
        "idempotency_bytes_max",
        256 << 20,
        1 << 20,
        1 << 40,
        "bytes",
        "Bytes of remembered outcomes. Beyond it, writes with an idempotency key get 429. Each token can "
        "use as much as is left.",
    ),
    Limit(
        "history_changes_max",
        100_000,
        1_000,
        10_000_000,
        "count",
        "Latest changes that are kept for watches and reads of the past. The leader's setting counts.",
    ),
    Limit(
        "history_bytes_max",
        64 << 20,
        1 << 20,
        1 << 40,
        "bytes",
        "Bytes of those changes, with the values that they replaced.",
    ),
    Limit("history_seconds_max", 86_400, 60, 1 << 31, "seconds", "Age of those changes."),
    Limit(
        "memory_bytes_max",
        0,
        0,
        1 << 50,
        "bytes",
        "Memory that this node may use, 256 MiB or more. The other limits on memory follow from it, unless "
        "they are set. 0: as much as there is.",
    ),
    Limit(
        "quota_bytes",
        0,
        0,
        1 << 50,
        "bytes",
        "Bytes of all keys, values and content types. Beyond it, writes that grow get 507. 0: no quota.",
    ),
    Limit(
        "disk_free_bytes_min",
        64 << 20,
        0,
        1 << 50,
        "bytes",
        "With less free disk, the leader refuses writes that grow. 0: never.",
    ),
    Limit(
        "memory_available_bytes_min",
        64 << 20,
        0,
        1 << 50,
        "bytes",
        "With less free memory, the leader refuses writes that grow. 0: never.",
    ),
    Limit(
        "tls_handshake_seconds_max",
        5,
        1,
        60,
        "seconds",
        "Time for the TLS handshake on the API port.",
    ),
    Limit("raft_handshake_seconds_max", 5, 1, 60, "seconds", "Time to authenticate on the raft port."),
)
PROCESS_BYTES = 96 << 20  # a node without data or clients
WORKER_BYTES = 48 << 20  # each worker process
MEMORY_BYTES_LEAST = 256 << 20
LASTING_HISTORY_BYTES_MAX = 2 << 30  # etcd's default quota, which its history counts against
# How the rest of --memory-bytes-max is divided, in 64ths. Some data is briefly duplicated: the log during a
# snapshot, and writes in flight to the disk and to peers. The remainder covers per-key overhead and
# fragmentation.
MEMORY_SHARES = {
    "quota_bytes": 24,
    "buffered_body_bytes_max": 8,
    "value_cache_bytes_max": 4,
    "idempotency_bytes_max": 4,
    "history_bytes_max": 4,
    "snapshot_log_bytes_max": 4,
    "archive_backlog_bytes_max": 4,
    "memory_available_bytes_min": 4,
    "write_bytes_in_flight_max": 2,
}
LIMIT_BY_NAME = {limit.name: limit for limit in LIMITS}


def without_workers(memory_bytes_max: int, workers: int) -> int:
    """Returns the part of --memory-bytes-max that is left for the main process. 0 means unlimited."""
    return max(1, memory_bytes_max - workers * WORKER_BYTES) if memory_bytes_max else 0


def within_memory(memory_bytes_max: int) -> dict[str, int]:
    """Returns the defaults of the settings that bound a node's memory."""
    if not memory_bytes_max:
        return {}
    part = max(0, memory_bytes_max - PROCESS_BYTES) // 64
    return {name: share * part for name, share in MEMORY_SHARES.items()}


def with_lasting_history(limits: Limits, workers: int, machine_bytes: int) -> Limits:
    """Returns the limits for a cluster that has etcd clients, which expect the history to last until they
    compact it. Each history limit that is at its default is raised as far as memory allows."""
    defaults = Limits()
    memory_bytes = without_workers(limits.memory_bytes_max, workers)
    share = within_memory(memory_bytes or machine_bytes)["history_bytes_max"]
    raised = {
        "history_changes_max": LIMIT_BY_NAME["history_changes_max"].most,
        "history_seconds_max": LIMIT_BY_NAME["history_seconds_max"].most,
        "history_bytes_max": max(limits.history_bytes_max, min(share, LASTING_HISTORY_BYTES_MAX)),
    }
    unset = {name: most for name, most in raised.items() if getattr(limits, name) == getattr(defaults, name)}
    return replace(limits, **unset)


def limits_in_force(limits: Limits) -> list[dict[str, object]]:
    """Returns the rows of `/v1/limits`."""
    return [
        {
            "name": limit.name,
            "value": getattr(limits, limit.name),
            "default": limit.default,
            "unit": limit.unit,
            "flag": limit.flag,
            "help": limit.help,
        }
        for limit in LIMITS
    ]


assert [limit.name for limit in LIMITS] == [field.name for field in fields(Limits)]
