"""The table of operations: each is one file, which has its bytes in the log, what it does to the state, who
may ask for it, and how much it adds.

    put.py          write a key, for ever or for a while
    delete.py       delete a key, a prefix, a range
    append.py       add bytes to a value
    increment.py    add to a number
    touch.py        give a key another time to live
    get.py          read within a transaction
    transaction.py  several of them, all or none, on conditions
    fenced.py       any of them, while a lock is held
    leases.py       grant, renew and end leases
    locks.py        join and leave the queue of a lock
    tokens.py       tokens and roles: who is let in, and what they may do
    users.py        users, key ranges and `auth enable`, for etcd's API
    history.py      how much is kept of the past
    forwarded.py    marks the commands that a follower has forwarded

To add one, write its file (`increment.py` is a short example) and name it in one of the unions below. Then it
can be asked for by itself, in transactions and in batches, and the API's description has it. A method of the
client is the third file. Older releases stop at a log entry that they don't know: see `Operation.since`.
"""

from raftkv.kv.operations.append import Append
from raftkv.kv.operations.delete import Delete, DeletePrefix, DeleteRange
from raftkv.kv.operations.fenced import Fenced
from raftkv.kv.operations.forwarded import Forwarded
from raftkv.kv.operations.get import Get, GetRange
from raftkv.kv.operations.history import Adopt, BeginTerm, Compact, KeepHistory, MakeHistoryLast
from raftkv.kv.operations.increment import Increment
from raftkv.kv.operations.leases import EndLease, GrantLease, RenewLeases
from raftkv.kv.operations.locks import AbandonLock, ClaimLock
from raftkv.kv.operations.operation import Condition, Idempotency
from raftkv.kv.operations.put import LeasedPut, Put
from raftkv.kv.operations.tokens import (
    CreateIdentityToken,
    CreateToken,
    DeleteRole,
    RevokeToken,
    SetRole,
    TokenCommand,
)
from raftkv.kv.operations.touch import Touch
from raftkv.kv.operations.transaction import Compare, RangeCompare, RangeTransaction, Transaction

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
    "Fenced",
    "Forwarded",
    "Get",
    "GetRange",
    "GrantLease",
    "Idempotency",
    "Increment",
    "KeepHistory",
    "KeyWrites",
    "LeasedPut",
    "MakeHistoryLast",
    "Put",
    "RangeCompare",
    "RangeTransaction",
    "RenewLeases",
    "RevokeToken",
    "SetRole",
    "Step",
    "TokenCommand",
    "Touch",
    "Transaction",
]

# Writes of one key: they can come by themselves, in a transaction and as a line of a batch.
KeyWrites = Put | LeasedPut | Delete | Append | Increment | Touch

# What a transaction can hold.
Step = KeyWrites | DeleteRange | Get | GetRange | RangeTransaction

# What the log can hold by itself.
Command = (
    KeyWrites
    | DeletePrefix
    | DeleteRange
    | Transaction
    | RangeTransaction
    | Fenced
    | GrantLease
    | RenewLeases
    | EndLease
    | ClaimLock
    | AbandonLock
    | TokenCommand
    | KeepHistory
    | BeginTerm
    | MakeHistoryLast
    | Adopt
    | Compact
    | Forwarded
)
