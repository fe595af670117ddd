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

**Threads.** Any thread may make a call or wait for its result, so the interceptor, `Outbox.add` and the
futures are thread-safe. Everything else runs on the client's event loop, and so needs no locks. No call is
applied while the state is being captured.

    replica.py              `Replica`: the block during which the objects are replicated
    consumers.py            the objects of a replica
    interceptor.py          catches each call to a `@replicated` method, and sends it or runs it inline
    calls.py                a call in the log, and the future that its caller gets
    results.py              futures that raise where waiting could only hang
    log.py                  the stored keys, and why a repeated append does no harm
    replication/            appends calls to the log, follows it, and writes its checkpoints
    applier.py              runs the calls of the log, and decides which exceptions stop the replica
    hooks.py                `hook`: declares a change hook; how its calls take effect once
    state/                  what an object's state is, and how it is saved, loaded and compared
    older/                  guesses which calls come from hooks, for the entries of earlier releases
    pysyncobj_adapter.py    what this package knows about PySyncObj
    typed.py                PySyncObj's decorators and classes, with the types that they have in a replica
"""

from raftkv.objects.hooks import hook
from raftkv.objects.log import ReplicaError
from raftkv.objects.pysyncobj_adapter import CallFailed
from raftkv.objects.replica import Replica
from raftkv.objects.typed import (
    ReplCounter,
    ReplDict,
    ReplList,
    ReplLockManager,
    ReplPriorityQueue,
    ReplQueue,
    ReplSet,
    SyncObjConsumer,
    replicated,
    replicated_sync,
)

__all__ = [
    "CallFailed",
    "ReplCounter",
    "ReplDict",
    "ReplList",
    "ReplLockManager",
    "ReplPriorityQueue",
    "ReplQueue",
    "ReplSet",
    "Replica",
    "ReplicaError",
    "SyncObjConsumer",
    "hook",
    "replicated",
    "replicated_sync",
]
