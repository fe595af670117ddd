"""Declares every configurable limit once, as a field of `Limits`. No I/O.

The code reads `Limits`. `LIMITS` describes the same fields for `/v1/limits`, the flags and the manual.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field, fields, replace
from typing import Any, Literal

Unit = Literal["bytes", "seconds", "bytes_per_second", "count"]

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
TIB = 1 << 40
PIB = 1 << 50


@dataclass(frozen=True, slots=True)
class Limit:
    name: str
    default: int
    minimum: int
    maximum: int
    unit: Unit
    help: str

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")


def _limit(default: int, unit: Unit, *, within: tuple[int, int], help: str) -> Any:
    """Declares a field as a limit. `within` is the lowest and the highest value that an operator may set."""
    minimum, maximum = within
    description = {"default": default, "minimum": minimum, "maximum": maximum, "unit": unit, "help": help}
    return field(default=default, metadata=description)


@dataclass(frozen=True, slots=True)
class Limits:
    """The effective limits."""

    key_bytes_max: int = _limit(4096, "bytes", within=(1, 4096), help="Maximum size of a key.")
    value_bytes_max: int = _limit(
        MIB,
        "bytes",
        within=(1, 8 * MIB),
        help="Maximum size of a value. Larger values require --values-in-store.",
    )
    large_value_bytes_max: int = _limit(
        5 * GIB,
        "bytes",
        within=(1, TIB),
        help="Maximum size of a value streamed to the backup store, with --values-in-store.",
    )
    value_cache_bytes_max: int = _limit(
        256 * MIB,
        "bytes",
        within=(0, PIB),
        help="Size of the in-memory cache for offloaded values, with --values-in-store.",
    )
    content_type_bytes_max: int = _limit(
        256, "bytes", within=(32, 1024), help="Maximum size of a stored Content-Type."
    )
    body_bytes_max: int = _limit(
        4 * MIB, "bytes", within=(1024, 32 * MIB), help="Maximum size of a JSON request body."
    )
    batch_line_bytes_max: int = _limit(
        4 * MIB, "bytes", within=(1024, 64 * MIB), help="Maximum size of a line in a batch."
    )
    batch_in_flight_max: int = _limit(
        256, "count", within=(1, 10_000), help="Maximum number of in-flight lines per batch."
    )
    transaction_operations_max: int = _limit(
        128,
        "count",
        within=(1, 1_000_000),
        help="Maximum number of comparisons and operations in a transaction, across both branches. "
        "A limit in the tens of thousands also increases the default election timeouts.",
    )
    transaction_keys_max: int = _limit(
        60_000_000,
        "count",
        within=(1_000, 1 << 40),
        help="Maximum total number of keys covered by the ranges in a transaction. The limit scales "
        "proportionally for requests with a timeout above 5 seconds.",
    )
    list_items_max: int = _limit(
        1000, "count", within=(1, 100_000), help="Maximum number of items per page of a list."
    )
    list_bytes_max: int = _limit(
        8 * MIB,
        "bytes",
        within=(1024, 256 * MIB),
        help="Maximum size of the keys and values in one page or transaction response.",
    )
    delete_keys_max: int = _limit(
        10_000, "count", within=(1, 100_000), help="Maximum number of keys removed by one prefix delete."
    )
    exports_max: int = _limit(
        4,
        "count",
        within=(1, 100),
        help="Maximum number of concurrent exports. Each export pins one revision in memory.",
    )
    request_line_bytes_max: int = _limit(
        16 * KIB, "bytes", within=(1024, MIB), help="Maximum size of a request line."
    )
    header_bytes_max: int = _limit(
        32 * KIB, "bytes", within=(1024, MIB), help="Maximum size of the request headers."
    )
    headers_max: int = _limit(64, "count", within=(8, 1024), help="Maximum number of headers in a request.")
    header_seconds_max: int = _limit(
        10, "seconds", within=(1, 600), help="Timeout for receiving request headers."
    )
    body_bytes_per_second_min: int = _limit(
        1024,
        "bytes_per_second",
        within=(1, GIB),
        help="Minimum upload rate of a request body. Slower clients are disconnected after "
        "--header-seconds-max.",
    )
    idle_seconds_max: int = _limit(
        75, "seconds", within=(1, 3600), help="Time after which an idle connection is closed."
    )
    write_stall_seconds_max: int = _limit(
        60,
        "seconds",
        within=(1, 3600),
        help="Time after which a client that has stopped reading its response is disconnected.",
    )
    connections_max: int = _limit(
        10_000,
        "count",
        within=(10, 1_000_000),
        help="Maximum number of client connections. Idle connections are closed to admit new ones.",
    )
    buffered_body_bytes_max: int = _limit(
        256 * MIB,
        "bytes",
        within=(MIB, TIB),
        help="Maximum memory for incomplete requests and unread responses.",
    )
    writes_in_flight_max: int = _limit(
        10_000, "count", within=(1, 1_000_000), help="Maximum number of writes waiting to commit."
    )
    write_bytes_in_flight_max: int = _limit(
        64 * MIB, "bytes", within=(MIB, TIB), help="Maximum total size of the writes waiting to commit."
    )
    reads_in_flight_max: int = _limit(
        20_000,
        "count",
        within=(1, 1_000_000),
        help="Maximum number of linearizable reads waiting for confirmation from the leader.",
    )
    timeout_seconds_max: int = _limit(
        60, "seconds", within=(1, 3600), help="Maximum value of ?timeout= in a request."
    )
    timeout_seconds: int = _limit(
        5, "seconds", within=(1, 600), help="Default timeout for requests that do not specify ?timeout=."
    )
    idempotency_bytes_max: int = _limit(
        256 * MIB,
        "bytes",
        within=(MIB, TIB),
        help="Maximum memory for the results stored under idempotency keys. Above this limit, writes "
        "with an idempotency key are rejected with 429. One token can use at most half of this "
        "memory. Keys with an idempotency_ttl have a separate budget of the same size, which the memory of "
        "the container or host does not lower. Above it, such writes are rejected with 507.",
    )
    history_changes_max: int = _limit(
        100_000,
        "count",
        within=(1_000, 10_000_000),
        help="Maximum number of changes retained for watches and historical reads. The setting on the "
        "leader applies.",
    )
    history_bytes_max: int = _limit(
        64 * MIB,
        "bytes",
        within=(MIB, TIB),
        help="Maximum size of the retained changes, including the values they replaced.",
    )
    history_seconds_max: int = _limit(
        86_400, "seconds", within=(60, 1 << 31), help="Maximum age of the retained changes."
    )
    memory_bytes_max: int = _limit(
        0,
        "bytes",
        within=(0, PIB),
        help="Memory limit for this node, from which the defaults of the quota and the other memory limits "
        "are derived. Must be at least 256MiB, or 0 to use the memory of the container or host without a "
        "quota.",
    )
    quota_bytes: int = _limit(
        0,
        "bytes",
        within=(0, PIB),
        help="Maximum total size of keys, values and content types. Above this limit, writes that add "
        "data are rejected with 507. Set to 0 to disable the quota.",
    )
    disk_free_bytes_min: int = _limit(
        64 * MIB,
        "bytes",
        within=(0, PIB),
        help="Minimum free disk space. The leader rejects writes that add data if less space would remain "
        "after its next snapshot. At least 6 MiB is always reserved.",
    )
    memory_available_bytes_min: int = _limit(
        64 * MIB,
        "bytes",
        within=(0, PIB),
        help="Minimum available memory. Below this threshold, the leader rejects writes that add data. Set "
        "to 0 to disable the check. With --auto-restore, the default is up to 96MiB.",
    )
    tls_handshake_seconds_max: int = _limit(
        5, "seconds", within=(1, 60), help="TLS handshake timeout on the API port."
    )
    raft_handshake_seconds_max: int = _limit(
        5, "seconds", within=(1, 60), help="Authentication timeout on the Raft port."
    )

    def flag(self, name: str) -> str:
        return LIMIT_BY_NAME[name].flag

    @property
    def etcd_value_bytes_max(self) -> int:
        """The value size limit for the etcd API: etcd's own 1.5 MiB, unless `--value-bytes-max` has been
        changed."""
        is_default = self.value_bytes_max == LIMIT_BY_NAME["value_bytes_max"].default
        return ETCD_VALUE_BYTES_MAX if is_default else self.value_bytes_max


LIMITS = tuple(Limit(field.name, **field.metadata) for field in fields(Limits))
LIMIT_BY_NAME = {limit.name: limit for limit in LIMITS}

ETCD_VALUE_BYTES_MAX = 1536 * KIB
PAUSE_US_PER_OPERATION = 30  # see `transaction_pause_ms`
PAUSE_MS_MAX = 5000

PROCESS_BYTES = 96 * MIB  # a node without data or clients
MEMORY_BYTES_LEAST = 256 * MIB
# The cap for `with_lasting_history`. It is etcd's default quota, which in etcd includes the history.
LASTING_HISTORY_BYTES_MAX = 2 * GIB
# How --memory-bytes-max, less PROCESS_BYTES, is divided, in 64ths. Some data is briefly duplicated: the log
# during a snapshot, and writes in flight to the disk and to peers. The remainder covers per-key overhead and
# fragmentation.
MEMORY_SHARES = {
    "quota_bytes": 24,
    "buffered_body_bytes_max": 8,
    "value_cache_bytes_max": 4,
    "idempotency_bytes_max": 4,
    "history_bytes_max": 4,
    "snapshot_log_bytes_max": 4,
    "archive_backlog_bytes_max": 4,
    # Overwrites are still accepted when memory is low, and they fill the history and the log.
    "memory_available_bytes_min": 8,
    "write_bytes_in_flight_max": 2,
}


def within_memory(memory_bytes_max: int) -> dict[str, int]:
    """Returns the defaults of the settings that bound a node's memory, or none for 0 (no limit)."""
    if not memory_bytes_max:
        return {}
    part = max(0, memory_bytes_max - PROCESS_BYTES) // 64
    return {name: share * part for name, share in MEMORY_SHARES.items()}


def within_machine(machine_bytes: int, message_bytes_max: int) -> dict[str, int]:
    """Like `within_memory`, for the memory of the container or host. The data may use whatever is free, so
    there is no quota, and the minimum of available memory stays. The buffers hold at least two of the largest
    requests or responses, which have `message_bytes_max`."""
    shares = within_memory(max(machine_bytes, MEMORY_BYTES_LEAST))
    del shares["quota_bytes"], shares["memory_available_bytes_min"]
    shares["buffered_body_bytes_max"] = max(shares["buffered_body_bytes_max"], 2 * message_bytes_max)
    return shares


def watch_bytes_max(limits: Limits, machine_bytes: int) -> int:
    """Returns the memory that watches may take. Few nodes have many watches, so MEMORY_SHARES reserves
    nothing for them."""
    return (max(limits.memory_bytes_max or machine_bytes, MEMORY_BYTES_LEAST) - PROCESS_BYTES) // 4


def with_lasting_history(limits: Limits, machine_bytes: int, explicit: Container[str] = ()) -> Limits:
    """Returns the limits for a cluster that has etcd clients, which expect the history to last until they
    compact it. Each history limit that is at its default is raised as far as memory allows, unless it is
    among the `explicit` settings."""
    defaults = Limits()
    share = within_memory(limits.memory_bytes_max or machine_bytes)["history_bytes_max"]
    raised = {
        "history_changes_max": LIMIT_BY_NAME["history_changes_max"].maximum,
        "history_seconds_max": LIMIT_BY_NAME["history_seconds_max"].maximum,
        "history_bytes_max": max(limits.history_bytes_max, min(share, LASTING_HISTORY_BYTES_MAX)),
    }
    unset = {
        name: maximum
        for name, maximum in raised.items()
        if name not in explicit and getattr(limits, name) == getattr(defaults, name)
    }
    return replace(limits, **unset)


def transaction_pause_ms(operations: int) -> int:
    """Returns an election timeout that outlasts a transaction of this size, with a margin for busy machines.

    A node sends no heartbeat while it decodes or applies one. The result is capped, because a huge limit
    usually just means "none", and must not slow down failover without bound."""
    return min(operations * PAUSE_US_PER_OPERATION // 1000, PAUSE_MS_MAX)
