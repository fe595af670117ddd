"""PySyncObj's replicated objects, on a raftkv cluster.

    counter = ReplCounter()
    async with Replica(client, "shop", {"orders": counter}):
        print(await counter.inc())

A call to a `@replicated` method is appended to a log under a key prefix. Every process watches that prefix
and applies the calls in order to its own copy of the objects. The nodes see only keys and values: they run no
application code, and their access control, encryption and backups apply as to any other data.

**The problem.** A call must be applied once although its request may be repeated, the log must not grow
forever, and whoever can write the prefix must not be able to run code in its readers, as with pickle. The
methods are the application's code, so copies can diverge; that must never go unnoticed.

    replica.py         `Replica`: the block during which the objects are replicated
    replicator.py      starts and stops the next three, which share `monitor.py` and `sizes.py`
    appender.py        appends this process's calls to the log
    follower.py        watches the log, which `player.py` applies
    checkpointer.py    writes checkpoints, and disputes those that differ from this process's state
    log.py             the stored keys, and why a repeated append does no harm; `log_parser.py` reads them
    consumers.py       the objects of a replica; only `pysyncobj_adapter.py` imports PySyncObj
    interceptor.py     catches each call to a `@replicated` method, and sends it or runs it on the spot
    applier.py         runs the calls of the log, and decides which exceptions stop the replica
    calls.py           a call in the log, and the future that its caller gets; also `lock_manager.py`
    hooks.py           what a change hook is, and whether this process's entries have any
    nesting.py         tells a method's own code from a hook
    origins.py         names a hook's call, so that it takes effect once, however many processes make it
    outbox.py          this process's calls, until they have their results
    results.py         futures that raise where waiting could only hang
    attributes.py      an object's state; `candidates.py` decides doubtful cases, through `descriptors.py`
    checkpoints.py     saves and loads objects; also `checkpoint_format.py`, `round_trip.py`, `collector.py`
    comparisons.py     holds the state until a checkpoint has arrived; `differences.py` compares the two
    fingerprints.py    a hash of a value that is the same in every process
    codec.py           arguments and state as JSON, restricted to plain data and registered types
"""

from raftkv.objects.log import ReplicaError
from raftkv.objects.pysyncobj_adapter import CallFailed
from raftkv.objects.replica import Replica

__all__ = ["CallFailed", "Replica", "ReplicaError"]
