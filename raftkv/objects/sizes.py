"""How large a replica lets segments, entries and chunks become. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from raftkv.objects.log import APPEND_OPERATIONS, ORIGIN_OPERATIONS, Entry

VALUE_BYTES: Final = 256 << 10  # of a checkpoint's chunk, and of an entry with several calls


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    segment_entries_max: int
    segment_bytes_max: int
    entry_overhead_bytes: int
    queued_calls_max: int
    cluster_limits: Mapping[str, int]  # by name; no request may exceed them

    @property
    def value_bytes(self) -> int:
        """VALUE_BYTES, if the cluster allows that. Escapes in a transaction's JSON can double an entry."""
        limits = self.cluster_limits
        return min(VALUE_BYTES, limits["value_bytes_max"] // 2, limits["body_bytes_max"] // 4)

    @property
    def origins_max(self) -> int:
        """How many calls of hooks one entry can hold."""
        spare_operations = self.cluster_limits.get("transaction_operations_max", 0) - APPEND_OPERATIONS
        return max(1, spare_operations // ORIGIN_OPERATIONS)

    def stored_bytes(self, entry: Entry) -> int:
        return sum(map(len, entry.calls)) + self.entry_overhead_bytes
