"""The Python client: `Client` for asyncio, and `SyncClient` with the same methods for blocking code.

    with SyncClient("http://127.0.0.1:8400,http://127.0.0.1:8410") as client:
        client.put("hello", "world")
        print(client.get("hello").value)  # b'world'

Over TLS: `SyncClient("https://10.0.0.1:8400", tls=tls_context(Path("ca.pem")))`.

**The problem.** A request can fail after the node has applied it. A retry could apply it twice, and giving up
could lose it. So writes normally have idempotency keys, and the client retries only when that is safe. An
error's `outcome` says whether the write may have been applied.

**Where to start.** The public API:

    asynchronous.py    `Client`, which inherits its methods from:
      reads.py           get and list; `writes.py` has put and delete
      transactions.py    atomic transactions
      bulk.py            batches and exports
      watching.py        watches; `mirror.py` keeps a local copy of a prefix
      coordination.py    leases, locks and elections
      queues.py          job queues, with `jobs.py`, `job_claims.py` and `job_outcomes.py`
      administration.py  nodes, members, tokens and snapshots
      deprecated.py      methods of earlier releases
    synchronous.py     `SyncClient`, with `wrappers.py`, `value_file.py` and its thread, `loop_thread.py`

The request path (start with `requests.py` to follow a `put`):

    requests.py        sends a request until its deadline; `failover.py` is the retry loop
    batch.py           does the same for the lines of a batch
    uploads.py         does the same for a file; `downloads.py` reads a value like a file
    retry.py           decides whether to retry, and `timeouts.py` when         PURE
    nodes.py           chooses the next node                                    PURE
    connections.py     makes one attempt, and tracks whether it was sent; `sessions.py` sets up aiohttp
    race.py            keeps an overdue attempt open beside the next
    cache.py           caches values and tracks their age                       PURE
    responses.py       the results and errors, and their parsing                PURE
    encoding.py        converts keys and values to and from JSON                PURE
    environment.py     finds the endpoints, the token and the certificates
    compat.py          lists the earlier behaviours that `RAFTKV_COMPAT` brings back
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from raftkv.client.environment import DEFAULT_ENDPOINTS, parse_endpoints
from raftkv.client.responses import (
    Appended,
    BadRequest,
    ClientError,
    Compacted,
    Deleted,
    Incremented,
    Item,
    LockHeld,
    LockLost,
    NotARaftkv,
    NotFound,
    OutcomeUnknown,
    PreconditionFailed,
    Problem,
    QueueEmpty,
    StreamCut,
    TransactionResult,
    Unavailable,
    Value,
    Written,
)
from raftkv.net.tls.contexts import client_context as tls_context

if TYPE_CHECKING:
    from raftkv.client.asynchronous import Client
    from raftkv.client.batch import LineResult
    from raftkv.client.coordination import HeldLock, Lock
    from raftkv.client.downloads import ValueReader
    from raftkv.client.mirror import Mirror, Snapshot
    from raftkv.client.queues import Job, JobStatus, Queue
    from raftkv.client.synchronous import SyncClient
    from raftkv.client.transactions import Append, Compare, Delete, Get, Increment, Put
    from raftkv.client.value_file import ValueFile
    from raftkv.client.watching import Change

__all__ = [
    "DEFAULT_ENDPOINTS",
    "Append",
    "Appended",
    "BadRequest",
    "Change",
    "Client",
    "ClientError",
    "Compacted",
    "Compare",
    "Delete",
    "Deleted",
    "Get",
    "HeldLock",
    "Increment",
    "Incremented",
    "Item",
    "Job",
    "JobStatus",
    "LineResult",
    "Lock",
    "LockHeld",
    "LockLost",
    "Mirror",
    "NotARaftkv",
    "NotFound",
    "OutcomeUnknown",
    "PreconditionFailed",
    "Problem",
    "Put",
    "Queue",
    "QueueEmpty",
    "Snapshot",
    "StreamCut",
    "SyncClient",
    "TransactionResult",
    "Unavailable",
    "Value",
    "ValueFile",
    "ValueReader",
    "Written",
    "parse_endpoints",
    "tls_context",
]

# These names need aiohttp, so they are imported lazily. A node uses only the rest of this package, and
# importing aiohttp would add 50% to its startup CPU time.
_LAZY_IMPORTS = {
    "Client": "asynchronous",
    "LineResult": "batch",
    **dict.fromkeys(("HeldLock", "Lock"), "coordination"),
    **dict.fromkeys(("Mirror", "Snapshot"), "mirror"),
    **dict.fromkeys(("Job", "JobStatus", "Queue"), "queues"),
    "SyncClient": "synchronous",
    "ValueFile": "value_file",
    "ValueReader": "downloads",
    **dict.fromkeys(("Append", "Compare", "Delete", "Get", "Increment", "Put"), "transactions"),
    "Change": "watching",
}


def __getattr__(name: str) -> Any:
    if name not in _LAZY_IMPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_LAZY_IMPORTS[name]}"), name)
