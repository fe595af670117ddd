"""What the status document and the metrics say about values in the store."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from raftkv.kv.machine import Machine
from raftkv.kv.objects import Mode
from raftkv.metrics import Sample
from raftkv.values.cache import Cache


@dataclass(frozen=True, slots=True)
class CacheStatus:
    """This node's cache of cold values."""

    bytes: int
    """Its size."""
    bytes_max: int
    """Its maximum size."""
    hits: int
    """The values read from it since the node started."""
    misses: int
    """The values that were not cached."""


_NO_CACHE = CacheStatus(bytes=0, bytes_max=0, hits=0, misses=0)


@dataclass(frozen=True, slots=True)
class ValuesStatus:
    """Where the cluster's data is."""

    enabled: bool
    """Whether `mode` is `on`."""
    mode: Mode
    """The cluster's mode: `on`, `draining` or `off`."""
    memory_bytes: int
    """The size of the data in memory."""
    store_bytes: int
    """The size of the values in the store that keys refer to."""
    garbage_bytes: int
    """The other bytes in the store, which are kept for the history and for backups."""
    objects: int
    """The number of objects in the store."""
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
            "Bytes of keys and values in memory, without the cache.",
            status.memory_bytes,
        ),
        ("values_store_bytes", "Bytes of values that are in the store.", status.store_bytes),
        ("values_garbage_bytes", "Bytes in the store that no key refers to.", status.garbage_bytes),
        ("values_objects", "Objects of values in the store.", status.objects),
        ("values_cache_bytes", "Memory that the cache of cold values takes.", cache.bytes),
    ):
        yield Sample(name, help, float(value), {})
    yield Sample(
        "values_cache_hits", "Cold values that were read from the cache.", cache.hits, {}, counter=True
    )
    yield Sample("values_cache_misses", "Cold values that were not cached.", cache.misses, {}, counter=True)
