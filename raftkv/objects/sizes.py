"""How large a replica lets segments, entries and chunks become. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from raftkv.objects.log import APPEND_OPERATIONS, ORIGIN_OPERATIONS, Entry

VALUE_BYTES: Final = 256 << 10  # of a checkpoint's chunk, and of an entry with several calls


@dataclass(slots=True)
class Sizes:
    """The parts of a replica share one instance, which is fitted to the cluster before they start."""

    segment_entries_max: int
    segment_bytes_max: int
    entry_overhead_bytes: int
    value_bytes: int = VALUE_BYTES
    origins_max: int = 1  # how many calls of hooks one entry can hold

    def fit_to_cluster(self, response: Mapping[str, Any]) -> None:
        """Takes the response of `Client.limits`, so that no request is too large for the cluster."""
        limits = {limit["name"]: limit["value"] for limit in response["limits"]}
        spare_operations = limits.get("transaction_operations_max", 0) - APPEND_OPERATIONS
        self.origins_max = max(1, spare_operations // ORIGIN_OPERATIONS)
        # Escapes in a transaction's JSON can double the size of an entry.
        self.value_bytes = min(VALUE_BYTES, limits["value_bytes_max"] // 2, limits["body_bytes_max"] // 4)

    def stored_bytes(self, entry: Entry) -> int:
        return sum(map(len, entry.calls)) + self.entry_overhead_bytes
