"""A linearizability checker: the Wing–Gong–Lowe search, one key at a time.

A history is linearizable if its operations have a total order that a single-threaded store could have
produced and that respects real time: an operation that completed before another was invoked precedes it.
Linearizability is local (Herlihy and Wing 1990, theorem 1), so each key is checked separately.

An operation with an unknown outcome may take effect at any time after its invocation, or never, and its
result is unconstrained. An operation that was definitely not applied is left out of the history.

The search tries each operation that no other must precede, and memoizes the configurations that it has
visited: (operations linearized, state). Four reductions keep it fast in the presence of unknown outcomes.
Each is sound because it maps every completion that it prunes to one that it keeps and that is no longer:

1. A completed operation that only *observes* the state (a get, a failed compare-and-set) is linearized as
   soon as it fits, without branching. It can be moved to the front of any completion, since it fits there
   and affects no other operation. A put of the current value is *not* an observer: it may be needed later.
2. Of two configurations with the same state and completed operations, the one that used a superset of the
   unknown operations is pruned. Unknown operations are optional, so the other can take any of its steps.
3. Unknown operations with equal calls are used in order of invocation: whenever a later one may take effect,
   so may an earlier one.
4. An unknown operation is used only if some operation that can directly follow it would otherwise not fit,
   or would leave a different state. If it makes no such difference, the completion is valid without it.

Together they are sound as well. Take the shortest completion from any visited configuration. By the arguments
above, the search visits its first step or a configuration that is no farther from the end, so it cannot stop
before it finds a completion.

Sources: Wing and Gong, "Testing and verifying concurrent objects" (1993); Lowe, "Testing for linearizability"
(2017).
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Generic, Protocol, TypeVar

# Configurations per key, which take about a minute and a few GB. Beyond that, the verdict is undecided.
STEPS_MAX = 20_000_000


class _Any:
    def __repr__(self) -> str:
        return "ANY"


ANY: Final = _Any()  # the result of an operation that took effect but returned no details


@dataclass(frozen=True, slots=True)
class Operation:
    """One call by one client. All times are on one clock, and operations that touch are concurrent.

    `completed` is None if the outcome is unknown. `result` is then ignored.
    """

    call: Hashable
    result: object
    invoked: float
    completed: float | None
    client: str = ""


State = TypeVar("State", bound=Hashable)


class Model(Protocol[State]):
    """A deterministic, total, single-threaded object."""

    initial: State

    def apply(self, state: State, call: Hashable) -> tuple[State, object]:
        """Returns the state after the call, and the call's result."""

    def observes(self, call: Hashable, result: object) -> bool:
        """Returns True only if the call never changes a state in which it returns `result`."""

    def overwrites(self, call: Hashable) -> bool:
        """Returns True only if the state after the call does not depend on the state before it."""

    def possible(self, state: State) -> bool:
        """Returns False only if the history rules out this state. Returning True is always sound."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a search. `linearizable` is None if the search reached its step limit.

    For a failed search, `longest` is the longest valid order found, and `stuck` holds the candidates for the
    next position, none of which fit. Both are empty for a linearizable history.
    """

    linearizable: bool | None
    steps: int
    longest: tuple[Operation, ...] = ()
    stuck: tuple[Operation, ...] = ()


def check(model: Model[State], operations: Iterable[Operation], *, steps_max: int = STEPS_MAX) -> Verdict:
    """Checks whether the operations, which must all be on one key, are linearizable under the model."""
    return _Search(model, operations).run(steps_max)


# --- models --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Get:
    """Returns the value, or None if the key is absent."""


@dataclass(frozen=True, slots=True)
class Put:
    """Returns True if it created the key, and False if it replaced a value."""

    value: bytes


@dataclass(frozen=True, slots=True)
class Delete:
    """Returns whether the key existed."""


@dataclass(frozen=True, slots=True)
class CompareAndSet:
    """Returns whether the value matched the expected one (None for absent) and was replaced."""

    expected: bytes | None
    value: bytes


@dataclass(frozen=True, slots=True)
class Append:
    """Returns the new length."""

    value: bytes


@dataclass(frozen=True, slots=True)
class Increment:
    """Returns the sum. An absent value counts as 0."""

    by: int


class Register:
    """Models get, put, delete and compare-and-set."""

    initial: bytes | None = None

    def apply(self, state: bytes | None, call: Hashable) -> tuple[bytes | None, object]:
        match call:
            case Get():
                return state, state
            case Put(value):
                return value, state is None
            case CompareAndSet(expected, value):
                return (value, True) if state == expected else (state, False)
            case Delete():
                return None, state is not None
        raise TypeError(f"a register does not support {call!r}")

    def observes(self, call: Hashable, result: object) -> bool:
        match call:
            case Get():
                return True
            case CompareAndSet() | Delete():
                return result is False
        return False

    def overwrites(self, call: Hashable) -> bool:
        return isinstance(call, Put | Delete)

    def possible(self, state: bytes | None) -> bool:
        return True


class AppendString:
    """Models get, put, delete and append."""

    initial: bytes | None = None

    def __init__(self, longest: bytes | None = None) -> None:
        """`longest` is the longest value read, if the history has only appends and gets.

        Every state of such a string is a prefix or an extension of that value.
        """
        self._longest = longest

    @classmethod
    def of(cls, operations: Iterable[Operation]) -> AppendString:
        """Returns the model, specialized to the states that these operations allow."""
        longest = b""
        for operation in operations:
            match operation.call:
                case Get():
                    value = operation.result
                    if operation.completed is not None and isinstance(value, bytes):
                        longest = max(longest, value, key=len)
                case Append():
                    pass
                case _:
                    return cls()
        return cls(longest)

    def apply(self, state: bytes | None, call: Hashable) -> tuple[bytes | None, object]:
        match call:
            case Get():
                return state, state
            case Append(value):
                after = (state or b"") + value
                return after, len(after)
            case Put(value):
                return value, state is None
            case Delete():
                return None, state is not None
        raise TypeError(f"an append string does not support {call!r}")

    def observes(self, call: Hashable, result: object) -> bool:
        match call:
            case Get():
                return True
            case Delete():
                return result is False
        return False

    def overwrites(self, call: Hashable) -> bool:
        return isinstance(call, Put | Delete)

    def possible(self, state: bytes | None) -> bool:
        if self._longest is None or state is None:
            return True
        return self._longest.startswith(state) or state.startswith(self._longest)


class Counter:
    """Models get and increment. Get returns the number's decimal digits, or None if it is absent."""

    initial: int | None = None

    def apply(self, state: int | None, call: Hashable) -> tuple[int | None, object]:
        match call:
            case Get():
                return state, None if state is None else b"%d" % state
            case Increment(by):
                after = (state or 0) + by
                return after, after
        raise TypeError(f"a counter does not support {call!r}")

    def observes(self, call: Hashable, result: object) -> bool:
        return isinstance(call, Get)

    def overwrites(self, call: Hashable) -> bool:
        return False

    def possible(self, state: int | None) -> bool:
        return True


# --- the search ----------------------------------------------------------------------------------------


_NOTHING: Final = object()  # equal to no state


class _CallGroup:
    """Unknown operations with equal calls, in order of invocation.

    The used ones are a run of set bits in a configuration's `used`, starting at bit `shift`.
    """

    __slots__ = ("_invoked", "_mask", "call", "overwrites", "shift")

    def __init__(self, call: Hashable, invoked: Sequence[float], shift: int, overwrites: bool) -> None:
        self.call = call
        self.shift = shift
        self.overwrites = overwrites
        self._invoked = invoked
        self._mask = (1 << len(invoked)) - 1

    def next_bit(self, used: int, deadline: float) -> int:
        """Returns the bit of the first unused operation, or 0 if none may come next."""
        count = (used >> self.shift & self._mask).bit_length()
        if count == len(self._invoked) or self._invoked[count] > deadline:
            return 0
        return 1 << (self.shift + count)


# (base, mask, state, used). All completed operations below `base` are linearized, and so is base + i if bit i
# of `mask` is set. `used` marks the linearized unknown operations. The inner loop needs a plain tuple.
_Configuration = tuple[int, int, State, int]


class _Search(Generic[State]):
    def __init__(self, model: Model[State], operations: Iterable[Operation]) -> None:
        self._model: Model[State] = model
        everything = sorted(operations, key=lambda operation: operation.invoked)
        self._known = [operation for operation in everything if operation.completed is not None]
        self._invoked = [operation.invoked for operation in self._known]
        self._completed = [_completed(operation) for operation in self._known]
        self._observes = [model.observes(operation.call, operation.result) for operation in self._known]
        unknown: dict[Hashable, list[Operation]] = {}
        for operation in everything:
            if operation.completed is None and not model.observes(operation.call, ANY):
                unknown.setdefault(operation.call, []).append(operation)
        self._unknown = unknown
        self._groups: list[_CallGroup] = []
        shift = 0
        for call, members in unknown.items():  # in order of each group's first invocation
            self._groups.append(
                _CallGroup(call, [member.invoked for member in members], shift, model.overwrites(call))
            )
            shift += len(members)

    def run(self, steps_max: int) -> Verdict:
        start: _Configuration[State] = (0, 0, self._model.initial, 0)
        seen: dict[tuple[int, int, State], list[int]] = {(0, 0, self._model.initial): [0]}
        path: list[_Configuration[State]] = [start]
        branches = [self._next(start)]
        longest = [start]
        steps = 0
        while branches:
            if path[-1][0] == len(self._known):
                return Verdict(True, steps)
            configuration = next(branches[-1], None)
            if configuration is None:
                if _progress(path[-1]) > _progress(longest[-1]):
                    longest = path.copy()
                branches.pop()
                path.pop()
                continue
            base, mask, state, used = configuration
            antichain = seen.setdefault((base, mask, state), [])
            if any(before & ~used == 0 for before in antichain):
                continue
            antichain[:] = [before for before in antichain if used & ~before != 0]
            antichain.append(used)
            steps += 1
            if steps > steps_max:
                longest = max(longest, path, key=lambda candidate: _progress(candidate[-1]))
                return Verdict(None, steps, self._order(longest), self._candidates(longest[-1]))
            path.append(configuration)
            branches.append(self._next(configuration))
        return Verdict(False, steps, self._order(longest), self._candidates(longest[-1]))

    def _open(self, base: int, mask: int) -> tuple[list[int], float]:
        """Returns the completed operations that may come next, and the earliest completion time among
        them."""
        deadline = math.inf
        candidates = []
        invoked, completed = self._invoked, self._completed
        for at in range(base, len(invoked)):
            if invoked[at] > deadline:
                break
            if not mask >> (at - base) & 1:
                candidates.append(at)
                deadline = min(deadline, completed[at])
        return candidates, deadline

    def _next(self, configuration: _Configuration[State]) -> Iterator[_Configuration[State]]:
        base, mask, state, used = configuration
        candidates, deadline = self._open(base, mask)
        apply, known = self._model.apply, self._known
        for at in candidates:
            if self._observes[at] and _result_matches(apply(state, known[at].call)[1], known[at].result):
                yield (*_linearize(base, mask, at), state, used)
                return
        candidates.sort(key=self._completed.__getitem__)
        # Each candidate's resulting state without an unknown operation.
        without: list[tuple[int, object]] = []
        for at in candidates:
            after, result = apply(state, known[at].call)
            fits = _result_matches(result, known[at].result) and self._model.possible(after)
            without.append((at, after if fits else _NOTHING))
            if fits:
                yield (*_linearize(base, mask, at), after, used)
        usable = [(kind, bit) for kind in self._groups if (bit := kind.next_bit(used, deadline))]
        for kind, bit in usable:
            after, _ = apply(state, kind.call)
            if after == state or not self._model.possible(after):
                continue
            if self._helps_completed(after, without) or self._helps_unknown(state, after, usable):
                yield base, mask, after, used | bit

    def _helps_completed(self, after: State, without: Sequence[tuple[int, object]]) -> bool:
        """Returns whether the unknown operation lets a completed one fit, or changes its resulting state."""
        for at, left in without:
            next_state, result = self._model.apply(after, self._known[at].call)
            if _result_matches(result, self._known[at].result) and next_state != left:
                return True
        return False

    def _helps_unknown(self, state: State, after: State, usable: Sequence[tuple[_CallGroup, int]]) -> bool:
        """Returns whether the unknown operation changes the resulting state of another unknown one."""
        apply = self._model.apply
        return any(
            apply(after, kind.call)[0] != apply(state, kind.call)[0]
            for kind, _ in usable
            if not kind.overwrites
        )

    def _candidates(self, configuration: _Configuration[State]) -> tuple[Operation, ...]:
        candidates, _ = self._open(configuration[0], configuration[1])
        return tuple(self._known[at] for at in candidates)

    def _order(self, path: Sequence[_Configuration[State]]) -> tuple[Operation, ...]:
        """Returns the operations along a path. Each is the difference between two configurations."""
        order = []
        for before, after in pairwise(path):
            if before[3] != after[3]:
                order.append(self._unknown_at((before[3] ^ after[3]).bit_length() - 1))
                continue
            order.append(self._known[(_linearized(before) ^ _linearized(after)).bit_length() - 1])
        return tuple(order)

    def _unknown_at(self, bit: int) -> Operation:
        kind = max((kind for kind in self._groups if kind.shift <= bit), key=lambda kind: kind.shift)
        return self._unknown[kind.call][bit - kind.shift]


def _completed(operation: Operation) -> float:
    assert operation.completed is not None
    return operation.completed


def _result_matches(computed: object, recorded: object) -> bool:
    return recorded is ANY or computed == recorded


def _progress(configuration: _Configuration[State]) -> int:
    return configuration[0] + configuration[1].bit_count()


def _linearized(configuration: _Configuration[State]) -> int:
    base, mask = configuration[:2]
    return mask << base | (1 << base) - 1


def _linearize(base: int, mask: int, at: int) -> tuple[int, int]:
    mask |= 1 << (at - base)
    while mask & 1:
        mask >>= 1
        base += 1
    return base, mask
