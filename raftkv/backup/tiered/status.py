"""What the status document and the metrics say about values that are offloaded to the backup store."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from raftkv.backup.tiered.cache import Cache
from raftkv.kv.machine import Machine
from raftkv.kv.objects import Mode
from raftkv.metrics import Sample


@dataclass(frozen=True, slots=True)
class CacheStatus:
    """Status of the cache for offloaded values on this node."""

    bytes: int
    """Current size of the cache."""
    bytes_max: int
    """Maximum size of the cache."""
    hits: int
    """Number of cache hits since startup."""
    misses: int
    """Number of cache misses since startup."""


_NO_CACHE = CacheStatus(bytes=0, bytes_max=0, hits=0, misses=0)


@dataclass(frozen=True, slots=True)
class ValuesStatus:
    """Status of tiered storage."""

    enabled: bool
    """Whether `mode` is `on`."""
    mode: Mode
    """Tiered storage mode of the cluster: `on`, `draining` or `off`."""
    memory_bytes: int
    """Size of the data in memory."""
    store_bytes: int
    """Size of the offloaded values that are referenced by keys."""
    garbage_bytes: int
    """Size of the unreferenced offloaded values, which are retained for the revision history and backups."""
    objects: int
    """Number of value objects in the backup store."""
    cache: CacheStatus


def values_status(machine: Machine, cache: Cache | None) -> ValuesStatus | None:
    """Returns None if the cluster has never kept values in the store."""
    objects = machine.objects
    if not objects.is_configured:
        return None
    return ValuesStatus(
        enabled=objects.mode == "on",
        mode=objects.mode,
        memory_bytes=machine.bytes,
        store_bytes=objects.live_bytes,
        garbage_bytes=objects.garbage_bytes,
        objects=objects.count,
        cache=CacheStatus(cache.bytes, cache.bytes_max, cache.hits, cache.misses) if cache else _NO_CACHE,
    )


def values_samples(machine: Machine, values: Cache | None) -> Iterator[Sample]:
    status = values_status(machine, values)
    if status is None:
        return
    cache = status.cache
    for name, help, value in (
        (
            "values_memory_bytes",
            "Size of the keys and values in memory, excluding the cache.",
            status.memory_bytes,
        ),
        ("values_store_bytes", "Size of the values offloaded to the backup store.", status.store_bytes),
        (
            "values_garbage_bytes",
            "Size of the offloaded values that no key references.",
            status.garbage_bytes,
        ),
        ("values_objects", "Number of value objects in the backup store.", status.objects),
        ("values_cache_bytes", "Memory used by the cache for offloaded values.", cache.bytes),
    ):
        yield Sample(name, help, float(value), {})
    yield Sample("values_cache_hits", "Cache hits for offloaded values.", cache.hits, {}, counter=True)
    yield Sample("values_cache_misses", "Cache misses for offloaded values.", cache.misses, {}, counter=True)
