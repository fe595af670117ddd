"""What every operation has. PURE.

An operation is a value that the log carries, and it answers for itself: what it does to the state
(`apply`), who may ask for it (`permit`), how much it adds (`growth`). Each file of this folder holds one, and
`__init__.py` is the table of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Protocol, Self

import msgspec

from raftkv.kv import record
from raftkv.kv.operations.parameter import Parameter
from raftkv.kv.record import Key, Record
from raftkv.kv.table import Block
from raftkv.kv.tokens import Token
from raftkv.model import DEFAULT_CONTENT_TYPE, Refused, Result

if TYPE_CHECKING:
    from raftkv.kv.machine import Machine

# Of all ranges that a transaction compares, reads or deletes, below level 5. That takes 5 to 50 ms.
RANGE_KEYS_MAX: Final = 10_000
COUNTED_BYTES_MAX: Final = 256 << 20  # where counting the bytes of a large range stops
ALL_KEYS: Final = 1 << 62  # the limit of a range operation that has none
TOO_MUCH: Final = 1 << 62  # bytes: more than any answer may have

KeyRole = Literal["read", "write"]
Given = Mapping[str, Any]


class Rights(Protocol):
    """What a caller may do: an `access.caller.Caller`. A `check` raises Forbidden."""

    def may(self, role: KeyRole, key: bytes) -> bool: ...
    def may_all(self, role: KeyRole, prefix: bytes) -> bool: ...
    def check_key(self, role: KeyRole, key: bytes) -> None: ...
    def check_range(self, role: KeyRole, prefix: bytes) -> None: ...
    def check_between(self, role: KeyRole, start: Key, end: Key | None) -> None: ...
    def check_writes(self) -> None: ...
    def check_admin(self) -> None: ...
    def check_cluster(self) -> None: ...
    def check_operator(self) -> None: ...
    def check_token(self, token: Token) -> None: ...


class Sizes(dict[Key, int | None]):
    """Bytes of each key with its value, as the machine counts them; None where the key is absent. Operations
    of one transaction change them in turn, so that what the first deletes makes room for the next."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.machine = machine

    def __missing__(self, key: Key) -> int | None:
        found = self.machine.lookup(key)
        self[key] = size = None if found is None else len(key) + len(found) - record.HEAD_BYTES
        return size

    def copy(self) -> Sizes:
        made = Sizes(self.machine)
        made.update(self)
        return made


class Incoming(dict[Key, int]):
    """Bytes that the operations of one transaction bring for each key, whatever happens of them."""

    def __init__(self, machine: Machine) -> None:
        super().__init__()
        self.machine = machine
        self._range_keys = 0

    def note(self, key: Key, size_bytes: int) -> None:
        self[key] = self.get(key, 0) + size_bytes

    def held(self, key: Key) -> int:
        """Bytes that the key may hold by then, at most."""
        found = self.machine.lookup(key)
        return self.get(key, 0) + (0 if found is None else len(found))

    def first_of(
        self, start: Key, end: Key | None, limit: int, bytes_max: int | None, *, keys_only: bool = False
    ) -> int:
        """Returns an upper bound for the bytes of the first items of the range by then. Returns TOO_MUCH
        below level 5 if the transaction's ranges have too many keys in all."""
        items = self.machine.items
        if limit > 0 and self._range_keys <= RANGE_KEYS_MAX:
            self._range_keys += min(limit, items.count_within(start, end))
        brought = sum(size for key, size in self.items() if start <= key and (end is None or key < end))
        if self._range_keys <= RANGE_KEYS_MAX or limit <= 0:
            keys, records, _ = items.read(start, end, max(limit, 0), None if keys_only else bytes_max)
            return sum(map(len, keys)) + (0 if keys_only else sum(map(len, records)) + brought)
        if not self.machine.level:
            return TOO_MUCH
        size = items.bytes_within(
            start, items.end_of(start, end, limit), COUNTED_BYTES_MAX, keys_only=keys_only
        )
        return size if keys_only else size + brought


class Settings(Protocol):
    """Limits of the node that takes the request. An operation carries those that it depends on, so that
    every replica decides alike."""

    @property
    def value_bytes_max(self) -> int: ...
    @property
    def list_bytes_max(self) -> int: ...


class Idempotency(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """`key` as the client sent it; `fingerprint` is 16 bytes that name the request it came with."""

    key: bytes
    fingerprint: bytes


class Operation(msgspec.Struct, frozen=True, array_like=True, tag_field="t", gc=False):
    """Encoded as a msgpack array whose first element is the tag."""

    name: ClassVar[str] = ""  # as requests call it; empty where none asks for it by name
    takes: ClassVar[tuple[Parameter, ...]] = ()  # beside its keys
    since: ClassVar[int] = 1  # the first level of the protocol (`raft/protocol.py`) that knows it

    def apply(self, machine: Machine, revision: int) -> Result:
        """Does it. What it changes gets `revision`, which then is the store's. Total: what can go wrong is a
        `Refused` result, and then nothing was changed."""
        raise NotImplementedError

    def permit(self, caller: Rights) -> None:
        """Raises Forbidden unless the caller may do everything that this does or may do."""
        raise NotImplementedError

    def growth(self, sizes: Sizes) -> int:
        """Bytes that the state would have more, at most; what has a condition is taken to happen. 0 or less:
        it can't grow by it."""
        return 0

    def answer_bytes(self, incoming: Incoming) -> int:
        """Bytes of the items that it is answered with, at most. Notes what it writes."""
        return 0

    @property
    def only_reads(self) -> bool:
        """It changes nothing, so it is answered without the log."""
        return False

    def searched(self, machine: Machine) -> int:
        """Keys of a range that it deletes, or must look at to find those that it is about."""
        return 0

    def range_keys(self, machine: Machine) -> int:
        """Keys of ranges that every node looks at to carry it out: what it costs beside its size."""
        return 0

    def meant(self) -> Self:
        """What the client asked for: without what a node's settings put into it."""
        return self

    def leases(self) -> Iterable[int]:
        """Those that it hangs keys on."""
        return ()

    @property
    def level(self) -> int:
        """The level of the protocol from which on it may be logged. Older releases stop at it."""
        return self.since

    @property
    def size_bytes(self) -> int:
        """Of the key and value that it brings: what counts as in flight."""
        return 0


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """When a write of one key may happen; the fields that are set must all hold.

    `revision`: the key's mod_revision equals it (0: absent). `exists`: present (True) or absent (False).
    """

    revision: int | None = None
    exists: bool | None = None

    def holds(self, old: Record | None) -> bool:
        """`old` is the key's record, None where it is absent."""
        if self.exists is not None and self.exists != (old is not None):
            return False
        return self.revision is None or self.revision == (0 if old is None else record.mod_revision(old))


class PreconditionFailed(Refused, frozen=True, gc=False, tag="c"):
    """`current` is the key's revision, or 0 if it doesn't exist."""

    current: int


class KeyOperation(Operation, frozen=True):
    """An operation on one key."""

    key: Key

    @classmethod
    def of(cls, key: Key, condition: Condition | None, given: Given, settings: Settings) -> Self:
        """As a request asks for it. `given` has a value for each parameter that it takes."""
        raise NotImplementedError


class RangeOperation(Operation, frozen=True):
    """An operation on the first `limit` keys with `start <= key < end` (None: no end)."""

    start: Key
    end: Key | None
    limit: int

    @classmethod
    def of(cls, start: Key, end: Key | None, given: Given, settings: Settings) -> Self:
        """As `KeyOperation.of`."""
        raise NotImplementedError


class KeyWrite(KeyOperation, frozen=True):
    """A write of one key, which may have a condition."""

    does: ClassVar[str]  # in a few words, for who reads the API's description
    answer: ClassVar[type[Result]]  # what it is answered with where it happens
    tells_value: ClassVar[bool] = False  # its answer has the key's value

    @property
    def condition(self) -> Condition | None:
        """A field of each, behind its own fields: their order is the format."""

    @property
    def return_previous(self) -> bool:
        """Whether its answer has the value before. A field of those that can."""
        return False

    def apply(self, machine: Machine, revision: int) -> Result:
        key, condition = self.key, self.condition
        block = machine.items.locate(key)
        old = block.get(key)
        if condition is not None and not condition.holds(old):
            return PreconditionFailed(0 if old is None else record.mod_revision(old))
        return self.write(machine, block, old, revision)

    def write(self, machine: Machine, block: Block, old: Record | None, revision: int) -> Result:
        """As `apply`, once the condition holds. `old` is the key's record, None where it is absent; `block`
        is for `Machine.store`."""
        raise NotImplementedError

    def permit(self, caller: Rights) -> None:
        caller.check_key("write", self.key)
        if self.tells_value or self.return_previous:
            caller.check_key("read", self.key)

    def answer_bytes(self, incoming: Incoming) -> int:
        size = incoming.held(self.key) if self.return_previous else 0
        incoming.note(self.key, self.size_bytes)
        return size

    def growth(self, sizes: Sizes) -> int:
        before = sizes[self.key]
        after = sizes[self.key] = self.size_after(before)
        return (after or 0) - (before or 0)

    def size_after(self, before: int | None) -> int | None:
        """Bytes of the key with its value; None where it is absent."""
        raise NotImplementedError


def size_of(key: Key, value: bytes, content_type: str) -> int:
    """As `Sizes` counts a key that was written anew."""
    return len(key) + len(value) + (0 if content_type == DEFAULT_CONTENT_TYPE else len(content_type.encode()))
