"""The base classes of all operations.

An operation is an immutable value that the log carries. `__init__.py` lists them all. Its methods run at two
different times:

- Before it is logged, a node decides whether to admit it. `permit` checks the caller, and `growth`,
  `response_bytes` and `range_keys` estimate the cost. They change nothing in the state.
- Once it is committed, every replica calls `apply`. The result may depend only on the operation and the
  state, and must be the same in every release. The tag and the order of the fields are the log's format.

The estimates for a transaction must account for its earlier steps without applying them. `Sizes` and
`PendingWrites` carry those effects from one step's estimate to the next.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Protocol, Self

import msgspec

from raftkv.kv import record
from raftkv.kv.idempotency import Fingerprint
from raftkv.kv.machine import Machine
from raftkv.kv.operations.parameter import Parameter
from raftkv.kv.quotas import WriteRejected
from raftkv.kv.record import Key, Record
from raftkv.kv.table import StoredBlock
from raftkv.kv.tokens import Token
from raftkv.levels import LEVEL_MIN
from raftkv.model import DEFAULT_CONTENT_TYPE, Reference, Rejected, Result

# A command with more keys in its ranges counts as long: these take 5 to 50 ms. The legacy rules reject it.
RANGE_KEYS_MAX: Final = 10_000
_MEASURED_KEYS_MAX: Final = 1_001  # a page, and the key that shows whether more follow
COUNTED_BYTES_MAX: Final = 256 << 20  # Measuring a large range stops at this size.
ALL_KEYS: Final = 1 << 62  # as the `limit` of a range operation: unlimited
# The growth of a lease, a token or a role. The quota does not count their size. But they do take space, so a
# node that has none left must reject them.
NOMINAL_GROWTH: Final = 1

KeyRole = Literal["read", "write"]
Arguments = Mapping[str, Any]  # the parameters of a request, by name


class Rights(Protocol):
    """A caller's permissions, implemented by `access.caller.Caller`. A failed check raises Forbidden."""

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
    """The size of each key with its value, or None if the key is absent, for `Operation.growth`.

    A size is read from the machine when it is first needed. A transaction's operations then update it in
    turn, so that an earlier delete makes space for a later write.
    """

    def __init__(self, machine: Machine, outer: Sizes | None = None) -> None:
        super().__init__()
        self.machine = machine
        self._outer = outer  # for a branch, the sizes before its transaction

    def __missing__(self, key: Key) -> int | None:
        if self._outer is not None:
            return self._outer[key]
        stored, quotas = self.machine.lookup(key), self.machine.quotas
        if quotas.allowances and quotas.is_borrowed(key, stored):
            # A work queue created this key beyond the limits, so deleting it must not make space for data:
            # see `kv/queue_allowance.py`.
            stored = None
        self[key] = size = None if stored is None else len(key) + len(stored) - record.HEAD_BYTES
        return size

    def for_branch(self) -> Sizes:
        """Returns a layer that holds only its own changes. Copies would make many branches quadratic."""
        return Sizes(self.machine, self)


class PendingWrites(dict[Key, int]):
    """The bytes that a transaction may have written to each key so far, for `Operation.response_bytes`.

    A read in a transaction also returns what earlier steps wrote, and the machine does not have that yet. So
    each write notes its size here, whichever branch it is in, and each read adds the notes for its keys.
    """

    __slots__ = ("_folders", "_ordered", "_range_keys", "machine")

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._range_keys = 0  # in the ranges so far; counting stops above `RANGE_KEYS_MAX`
        self._ordered: list[Key] = []  # the noted keys, sorted; `_noted_within` brings it up to date
        self._folders: set[Key] = set()  # See `note_in`.

    def note(self, key: Key, size_bytes: int) -> None:
        self[key] = self.get(key, 0) + size_bytes

    def note_in(self, folder: Key, size_bytes: int) -> None:
        """Notes a write to a key whose last part is not known yet. It counts for every read in the folder."""
        self._folders.add(folder)
        self.note(folder, size_bytes)

    def _noted_in_folder_of(self, key: Key) -> int:
        if not self._folders:
            return 0
        folder = key[: key.rfind(b"/") + 1]
        return self[folder] if folder in self._folders and folder != key else 0

    def key_bytes(self, key: Key) -> int:
        """Returns an upper bound on the key's size at this point of the transaction."""
        stored, noted = self.machine.lookup(key), self.get(key, 0) + self._noted_in_folder_of(key)
        return noted + (0 if stored is None else len(stored) + record.offloaded_bytes(stored))

    def range_bytes(
        self, start: Key, end: Key | None, limit: int, bytes_max: int | None, *, keys_only: bool = False
    ) -> int:
        """Returns an upper bound on the size of the range's first items at this point of the transaction."""
        items = self.machine.items
        if limit > 0 and self._range_keys <= RANGE_KEYS_MAX:
            self._range_keys += min(limit, items.count_within(start, end))
        noted = 0 if keys_only else self._noted_within(start, end) + self._noted_in_folder_of(start)
        has_many_keys = self._range_keys > RANGE_KEYS_MAX and limit > 0
        if not has_many_keys or limit <= _MEASURED_KEYS_MAX:  # few enough keys to measure exactly
            keys, records, _ = items.read(start, end, max(limit, 0), None if keys_only else bytes_max)
            return sum(map(len, keys)) + (0 if keys_only else items.bytes_of(records)) + noted
        # Measuring whole blocks needs no sorting, and counts at most a few hundred keys too many.
        rounded_end = items.bound_after(start, end, limit)
        return items.bytes_within(start, rounded_end, COUNTED_BYTES_MAX, keys_only=keys_only) + noted

    def _noted_within(self, start: Key, end: Key | None) -> int:
        """Returns the bytes noted for the keys of a range. It bisects, because a transaction may have
        thousands of both writes and ranges."""
        ordered = self._ordered
        for key in islice(reversed(self), len(self) - len(ordered)):  # The new keys are the dict's last ones.
            insort(ordered, key)
        stop = None if end is None else bisect_left(ordered, end)
        return sum(map(self.__getitem__, ordered[bisect_left(ordered, start) : stop]))


class Settings(Protocol):
    """The limits of the node that takes the request. An operation carries those that it depends on, so that
    every replica reaches the same result.
    """

    @property
    def value_bytes_max(self) -> int: ...
    @property
    def list_bytes_max(self) -> int: ...


class Idempotency(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """`key` is the client's idempotency key, and `fingerprint` identifies its request."""

    key: bytes
    fingerprint: Fingerprint


class Operation(msgspec.Struct, frozen=True, array_like=True, tag_field="t", gc=False):
    """A command of the log, or a step of a transaction. It is encoded as a msgpack array: the tag, and then
    the fields. Every command has a field `idempotency`."""

    name: ClassVar[str] = ""  # its name in requests; empty if it can't be requested by name
    parameters: ClassVar[tuple[Parameter, ...]] = ()  # its parameters other than keys
    since: ClassVar[int] = LEVEL_MIN  # the protocol level that it needs

    def apply(self, machine: Machine, revision: int) -> Result:
        """Applies the operation. A change of a key gets `revision`, which becomes the store's revision. It
        never raises: a failure is a `Rejected` result, and changes no key.
        """
        raise NotImplementedError

    def permit(self, caller: Rights) -> None:
        """Raises Forbidden unless the caller is allowed everything that this operation might do."""
        raise NotImplementedError

    def needs(self, machine: Machine) -> Sequence[Reference]:
        """Returns the values in the backup store whose bytes `apply` may use. Without them, the command has
        no effect, and returns `Cold` to request them."""
        return ()

    def growth(self, sizes: Sizes) -> int:
        """Returns an upper bound on the bytes added to the state, if all conditions hold. It is negative if
        the operation frees space."""
        return 0

    def response_bytes(self, pending: PendingWrites) -> int:
        """Returns an upper bound on the size of the returned items. Records its writes in `pending`."""
        return 0

    @property
    def only_reads(self) -> bool:
        """Whether it changes nothing, and so needs no log entry."""
        return False

    def scanned_keys(self, machine: Machine) -> int:
        """Returns the number of keys in ranges that it deletes or must scan. Under the legacy rules, `apply`
        rejects a transaction by this count, so unlike `range_keys` it must never change."""
        return 0

    def range_keys(self, machine: Machine) -> int:
        """Returns the number of keys in ranges that each node visits to apply it, which is its cost."""
        return 0

    def as_requested(self) -> Self:
        """Returns the operation as the client requested it, without values from the node's settings. A retry
        under an idempotency key then has the same fingerprint at every node."""
        return self

    def leases(self) -> Iterable[int]:
        """Returns the leases that it attaches keys to or renews."""
        return ()

    @property
    def level(self) -> int:
        """The lowest protocol level at which it may be logged. An older member would stop at it."""
        return self.since

    @property
    def size_bytes(self) -> int:
        """The size of its key and value, which counts against the limit on bytes in flight."""
        return 0


class Wrapper(Operation, frozen=True):
    """An operation with a field `command`, which it applies, and whose costs and requirements it has."""

    if TYPE_CHECKING:

        @property
        def command(self) -> Operation: ...

    def growth(self, sizes: Sizes) -> int:
        return self.command.growth(sizes)

    def response_bytes(self, pending: PendingWrites) -> int:
        return self.command.response_bytes(pending)

    @property
    def only_reads(self) -> bool:
        return self.command.only_reads

    def range_keys(self, machine: Machine) -> int:
        return self.command.range_keys(machine)

    def leases(self) -> Iterable[int]:
        return self.command.leases()

    @property
    def level(self) -> int:
        return max(self.since, self.command.level)


class ClusterOperation(Operation, frozen=True):
    """An operation that only a node or an administrator of the whole cluster may request."""

    def permit(self, caller: Rights) -> None:
        caller.check_cluster()


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The precondition of a single-key write. Every field that is set must hold.

    `revision` must equal the key's mod_revision, which is 0 for an absent key. `exists` requires the key to
    be present (True) or absent (False).
    """

    revision: int | None = None
    exists: bool | None = None

    def holds(self, old: Record | None) -> bool:
        """`old` is the key's record, or None if it is absent."""
        if self.exists is not None and self.exists != (old is not None):
            return False
        return self.revision is None or self.revision == (0 if old is None else record.mod_revision(old))


class PreconditionFailed(Rejected, frozen=True, gc=False, tag="c"):
    """`current` is the key's revision, or 0 if it doesn't exist."""

    current: int


class KeyOperation(Operation, frozen=True):
    """An operation on one key."""

    key: Key

    @classmethod
    def of(cls, key: Key, condition: Condition | None, arguments: Arguments, settings: Settings) -> Self:
        """Builds the operation from a request. `arguments` has a value for each parameter in `parameters`."""
        raise NotImplementedError


class RangeOperation(Operation, frozen=True):
    """An operation on the first `limit` keys with `start <= key < end` (None: no end)."""

    start: Key
    end: Key | None
    limit: int

    @classmethod
    def of(cls, start: Key, end: Key | None, arguments: Arguments, settings: Settings) -> Self:
        """See `KeyOperation.of`."""
        raise NotImplementedError


class KeyWrite(KeyOperation, frozen=True):
    """A write of one key, which may have a condition."""

    summary: ClassVar[str]  # a short description for the OpenAPI document
    result_type: ClassVar[type[Result]]  # the type of its result on success
    reveals_value: ClassVar[bool] = False  # its result reveals the key's value

    @property
    def condition(self) -> Condition | None:
        """Each subclass declares this as a field, after its own: the order of fields is the log format."""

    @property
    def return_previous(self) -> bool:
        """Whether the result includes the previous value. Subclasses that support it declare a field."""
        return False

    def apply(self, machine: Machine, revision: int) -> Result:
        key, condition = self.key, self.condition
        block = machine.items.locate(key)
        old = block.get(key)
        if condition is not None and not condition.holds(old):
            return PreconditionFailed(0 if old is None else record.mod_revision(old))
        try:
            return self.write(machine, block, old, revision)
        except WriteRejected as rejected:
            return rejected.result

    def write(self, machine: Machine, block: StoredBlock, old: Record | None, revision: int) -> Result:
        """Does the write once the condition holds. `old` is the key's record, or None if it is absent.
        `block` is for `Machine.write`, which may reject the write. So change nothing else before calling
        that.
        """
        raise NotImplementedError

    def permit(self, caller: Rights) -> None:
        caller.check_key("write", self.key)
        if self.reveals_value or self.return_previous:
            caller.check_key("read", self.key)

    def response_bytes(self, pending: PendingWrites) -> int:
        size = pending.key_bytes(self.key) if self.return_previous else 0
        pending.note(self.key, self.size_bytes)
        return size

    def growth(self, sizes: Sizes) -> int:
        before = sizes[self.key]
        after = sizes[self.key] = self.size_after(before)
        return (after or 0) - (before or 0)

    def size_after(self, before: int | None) -> int | None:
        """Returns the size of the key and its value after the write, or None if the key is then absent."""
        raise NotImplementedError


def size_of(key: Key, value: bytes, content_type: str) -> int:
    """Returns the size of a newly written key, as `Sizes` counts it."""
    return len(key) + len(value) + (0 if content_type == DEFAULT_CONTENT_TYPE else len(content_type.encode()))


def may_need_values(command: Operation) -> bool:
    """Whether this kind of command can read offloaded values, which is so if it overrides `needs`."""
    return type(command).needs is not Operation.needs


def references(records: Iterable[Record | None]) -> list[Reference]:
    """Returns where the records' values are in the backup store. Skips absent keys, and values in memory."""
    existing = filter(None, records)
    return [reference for reference in map(record.reference, existing) if reference is not None]
