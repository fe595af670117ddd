"""The reference model: a specification of raftkv's behavior, independent of its implementation.

The store is a dict from keys to items. `execute` runs one operation on it and returns the result. An
operation that changes something takes the next revision, and all of its changes share that revision.

Time is not part of this model. When a lease may end is a rule about histories, in `checker.py`.
"""

from __future__ import annotations

import operator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, assert_never


class Item(NamedTuple):
    key: str
    value: str
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


State = dict[str, Item]
Changes = dict[str, Item | None]  # None means that the key was deleted.
Result = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Range:
    """The keys with `start <= key < end`."""

    start: str
    end: str

    @classmethod
    def key(cls, key: str) -> Range:
        return cls(key, key + "\0")

    @classmethod
    def prefix(cls, prefix: str) -> Range:
        return cls(prefix, prefix[:-1] + chr(ord(prefix[-1]) + 1))

    @property
    def is_key(self) -> bool:
        return self.end == self.start + "\0"

    def __contains__(self, key: str) -> bool:
        return self.start <= key < self.end


EVERYTHING = Range("!", "~")
LARGE_KEYS = ["~large/0", "~large/1"]  # They are outside of every range that clients list or watch.


# --- Operations that happen at one revision ---------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Get:
    """`limit` 0 means no limit, and `revision` 0 means now. A `stale` read may show any earlier state."""

    keys: Range
    limit: int = 0
    order: Literal["key", "create_revision", "mod_revision"] = "key"
    descending: bool = False
    revision: int = 0
    stale: bool = False


@dataclass(frozen=True, slots=True)
class Put:
    """`previous` requests the item that is replaced."""

    key: str
    value: str
    lease: int = 0
    previous: bool = False


@dataclass(frozen=True, slots=True)
class Append:
    key: str
    value: str


@dataclass(frozen=True, slots=True)
class Increment:
    key: str
    by: int


@dataclass(frozen=True, slots=True)
class Enqueue:
    """Adds a job to a queue. It is only a step of a transaction."""

    queue: str
    value: str


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes the first `limit` keys of the range, or all of them if `limit` is 0."""

    keys: Range
    limit: int = 0
    previous: bool = False


@dataclass(frozen=True, slots=True)
class Compare:
    """Holds if it holds for every key of the range. An absent key has revisions and version 0."""

    keys: Range
    field: Literal["value", "create_revision", "mod_revision", "version"]
    operator: Literal["==", "<", ">"]
    value: str | int

    @property
    def is_numeric(self) -> bool:
        return self.field == "value" and isinstance(self.value, int)


@dataclass(frozen=True, slots=True)
class Transaction:
    compares: tuple[Compare, ...] = ()
    success: tuple[Step, ...] = ()
    failure: tuple[Step, ...] = ()


@dataclass(frozen=True, slots=True)
class Replace:
    """Puts only if the key was last written at `revision`. Revision 0 means that it must be absent."""

    put: Put
    revision: int


@dataclass(frozen=True, slots=True)
class Fenced:
    """Puts only while the lock is held with this token."""

    put: Put
    lock: str
    token: int


@dataclass(frozen=True, slots=True)
class Revoke:
    """Ends a lease and deletes its keys."""

    lease: int


Step = Get | Put | Append | Increment | Enqueue | Delete | Transaction
Atomic = Step | Replace | Fenced | Revoke


# --- Other operations --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Grant:
    lease: int
    ttl_s: int


@dataclass(frozen=True, slots=True)
class KeepAlive:
    lease: int


@dataclass(frozen=True, slots=True)
class Lock:
    """Writes a claim below the lock's name, and waits until that claim is the oldest one.

    With a `ttl_s`, the request also grants the lease, as in raftkv's API. In etcd's API the lease must exist.
    """

    name: str
    lease: int
    ttl_s: int = 0


@dataclass(frozen=True, slots=True)
class Unlock:
    name: str
    lease: int
    token: int


@dataclass(frozen=True, slots=True)
class Compact:
    revision: int


@dataclass(frozen=True, slots=True)
class ListChanges:
    """Reads the newest changes of a key from the history."""

    key: str
    limit: int


Operation = Atomic | Grant | KeepAlive | Lock | Unlock | Compact | ListChanges


# --- Semantics ---------------------------------------------------------------------------------------------


def execute(state: State, operation: Atomic, revision: int) -> tuple[Result, Changes]:
    """Returns the result of the operation, and the changes that it makes as `revision`."""
    after = dict(state)
    result = _run(operation, state, after, revision)
    return result, {key: after.get(key) for key in state | after if state.get(key) is not after.get(key)}


def _run(operation: Atomic, before: State, state: State, revision: int) -> Result:
    """Changes `state`. All comparisons of a transaction, also nested ones, see the state `before` it."""

    def write(key: str, value: str, lease: int) -> None:
        old = state.get(key, _absent(key))
        state[key] = Item(key, value, old.create_revision or revision, revision, old.version + 1, lease)

    match operation:
        case Get(keys, limit, order, descending):
            items = sorted(select(state, keys), key=operator.attrgetter(order), reverse=descending)
            return {"items": items[: limit or None], "count": len(items), "more": 0 < limit < len(items)}
        case Put(key, value, lease):
            previous = state.get(key)
            write(key, value, lease)
            return {"created": previous is None, "previous": previous}
        case Append(key, value):
            old = state.get(key, _absent(key))
            write(key, old.value + value, old.lease)
            return {"length": len(state[key].value)}
        case Increment(key, by):
            old = state.get(key, _absent(key))
            write(key, str(int(old.value or 0) + by), old.lease)
            return {"value": int(state[key].value)}
        case Enqueue(queue, value):
            job_id = _run(Increment(f"{queue}/last", 1), before, state, revision)["value"]
            write(f"{queue}/jobs/{job_id:012}", value, 0)
            return {"id": job_id}
        case Delete(keys, limit):
            deleted = [state.pop(item.key) for item in select(state, keys)[: limit or None]]
            return {"deleted": len(deleted), "previous": deleted, "more": bool(select(state, keys))}
        case Transaction(compares, success, failure):
            succeeded = all(_holds(compare, before) for compare in compares)
            responses = [_run(step, before, state, revision) for step in (success if succeeded else failure)]
            return {"succeeded": succeeded, "responses": responses}
        case Replace(put, expected):
            if state.get(put.key, _absent(put.key)).mod_revision != expected:
                return {"rejected": "precondition_failed"}
            return _run(put, before, state, revision)
        case Fenced(put, lock, token):
            claim = holder(state, lock)
            if claim is None or claim.create_revision != token:
                return {"rejected": "lock_lost"}
            return _run(put, before, state, revision)
        case Revoke(lease):
            deleted = [state.pop(item.key) for item in list(state.values()) if item.lease == lease]
            return {"deleted": len(deleted)}
        case _:
            assert_never(operation)


def select(state: State, keys: Range) -> list[Item]:
    """Returns the items of the range in key order."""
    return sorted(item for key, item in state.items() if keys.start <= key < keys.end)


def holder(state: State, lock: str) -> Item | None:
    """Returns the oldest claim on the lock. Its create revision is the fencing token."""
    below = select(state, Range.prefix(lock + "/"))
    claims = [item for item in below if item.lease and item.key == claim_key(lock, item.lease)]
    return min(claims, key=lambda claim: claim.create_revision, default=None)


def claim_key(lock: str, lease: int) -> str:
    return f"{lock}/{lease:x}"


def _holds(compare: Compare, state: State) -> bool:
    items = select(state, compare.keys)
    if not items and compare.field == "value":
        return False
    test = {"==": operator.eq, "<": operator.lt, ">": operator.gt}[compare.operator]
    if compare.is_numeric:
        return all(item.value.isdigit() and test(int(item.value), compare.value) for item in items)
    return all(test(getattr(item, compare.field), compare.value) for item in items or [_absent("")])


def _absent(key: str) -> Item:
    return Item(key, "", 0, 0, 0)
