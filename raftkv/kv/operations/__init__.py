"""The operations. Each defines its encoding in the log, its effect on the state, the permissions that it
needs, and how much it can grow the data.

    put.py          write a key, with or without a lease
    delete.py       delete a key, a prefix, a range
    append.py       add bytes to a value
    increment.py    add to a number
    touch.py        change a key's time to live
    get.py          read within a transaction
    transaction.py  several operations, atomically; `compare.py` has their conditions
    fenced.py       any operation, only while a lock is held
    leases.py       grant, renew and end leases
    locks.py        join and leave the queue of a lock
    queues.py       add, claim and finish the jobs of a work queue
    tokens.py       create and remove tokens and roles
    users.py        users, key ranges and `auth enable`, for the etcd API
    quotas.py       set and remove the quotas of prefixes and tokens
    outcomes.py     expire the stored results of idempotency keys that have their own TTL
    history.py      configure and compact the history
    values/         move values into the backup store and back, and collect its garbage
    forwarded.py    marks the commands that a follower has forwarded

To add one, write its file (`increment.py` is a short example) and name it in one of the unions below. One in
`KeyWrites` is then available on its own, in transactions and in batches, and appears in the OpenAPI document.
Finally, add a method to the client. Older releases stop at an unknown log entry: set `Operation.since` to the
new protocol level, so that the operation is rejected until all members are upgraded.
"""

from raftkv.kv.operations.append import Append, ExpiringAppend
from raftkv.kv.operations.compare import Compare, RangeCompare
from raftkv.kv.operations.delete import Delete, DeletePrefix, DeleteRange
from raftkv.kv.operations.fenced import Fenced
from raftkv.kv.operations.forwarded import Forwarded
from raftkv.kv.operations.get import Get, GetRange
from raftkv.kv.operations.history import Adopt, BeginTerm, Compact, KeepHistory, MakeHistoryLast
from raftkv.kv.operations.increment import ExpiringIncrement, Increment
from raftkv.kv.operations.leases import EndLease, GrantLease, GrantOwnedLease, RenewLeases, StopRenewals
from raftkv.kv.operations.locks import AbandonLock, ClaimLock, OwnedClaim, ReleaseLock, RepeatableClaim
from raftkv.kv.operations.operation import Condition, Idempotency
from raftkv.kv.operations.outcomes import ExpireOutcomes
from raftkv.kv.operations.put import ImportedPut, LeasedPut, Put
from raftkv.kv.operations.queues import Enqueue, EnqueueDelayed, QueueCommands
from raftkv.kv.operations.quotas import SetPrefixQuota, SetTokenQuota
from raftkv.kv.operations.tokens import (
    CreateIdentityToken,
    CreateToken,
    DeleteRole,
    RevokeToken,
    SetRole,
    TokenCommand,
)
from raftkv.kv.operations.touch import Touch
from raftkv.kv.operations.transaction import RangeTransaction, Transaction
from raftkv.kv.operations.values import ValueCommands

__all__ = [
    "AbandonLock",
    "Adopt",
    "Append",
    "BeginTerm",
    "ClaimLock",
    "Command",
    "Compact",
    "Compare",
    "Condition",
    "CreateIdentityToken",
    "CreateToken",
    "Delete",
    "DeletePrefix",
    "DeleteRange",
    "DeleteRole",
    "EndLease",
    "ExpireOutcomes",
    "ExpiringAppend",
    "ExpiringIncrement",
    "Fenced",
    "Forwarded",
    "Get",
    "GetRange",
    "GrantLease",
    "GrantOwnedLease",
    "Idempotency",
    "ImportedPut",
    "Increment",
    "KeepHistory",
    "KeyWrites",
    "LeasedPut",
    "MakeHistoryLast",
    "OwnedClaim",
    "Put",
    "RangeCompare",
    "RangeTransaction",
    "ReleaseLock",
    "RenewLeases",
    "RepeatableClaim",
    "RevokeToken",
    "SetPrefixQuota",
    "SetRole",
    "SetTokenQuota",
    "Step",
    "StopRenewals",
    "TokenCommand",
    "Touch",
    "Transaction",
]

# Single-key writes, which can be sent alone, in a transaction or as a line of a batch.
KeyWrites = Put | LeasedPut | Delete | Append | ExpiringAppend | Increment | ExpiringIncrement | Touch

# The operations allowed in a transaction.
Step = KeyWrites | DeleteRange | Get | GetRange | RangeTransaction | Enqueue | EnqueueDelayed

# The commands allowed in a log entry.
Command = (
    KeyWrites
    | ImportedPut
    | DeletePrefix
    | DeleteRange
    | Transaction
    | RangeTransaction
    | Fenced
    | GrantLease
    | GrantOwnedLease
    | RenewLeases
    | StopRenewals
    | EndLease
    | ClaimLock
    | RepeatableClaim
    | OwnedClaim
    | ReleaseLock
    | AbandonLock
    | QueueCommands
    | TokenCommand
    | SetPrefixQuota
    | SetTokenQuota
    | KeepHistory
    | BeginTerm
    | MakeHistoryLast
    | Adopt
    | Compact
    | ExpireOutcomes
    | Forwarded
    | ValueCommands
)
