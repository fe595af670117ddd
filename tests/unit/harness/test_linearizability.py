"""The checker agrees with recorded verdicts and with an unoptimized brute-force search."""

from __future__ import annotations

import os
from collections.abc import Hashable, Sequence
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.campaigns.linearizability import (
    ANY,
    Append,
    AppendString,
    CompareAndSet,
    Counter,
    Delete,
    Get,
    Increment,
    Model,
    Operation,
    Put,
    Register,
    check,
)
from tests.support.seeds import sample

# Jepsen's histories of etcd, as Porcupine distributes them. They are not part of this repository.
HISTORIES = os.environ.get("JEPSEN_HISTORIES", "")


def _parse_jepsen_log(path: Path) -> list[Operation]:
    """Parses a Jepsen log into operations, using line numbers as timestamps."""
    started: dict[str, tuple[int, Hashable]] = {}
    operations = []
    for index, line in enumerate(path.read_text().splitlines()):
        left, kind, function, value = line.split("\t")
        process = left.split()[-1]
        if kind == ":invoke":
            started[process] = (index, _call(function, value))
            continue
        invoked, call = started.pop(process)
        if kind == ":info":
            operations.append(Operation(call, None, invoked, None, process))
        elif kind == ":ok" or isinstance(call, CompareAndSet):
            operations.append(Operation(call, _result(kind, function, value), invoked, index, process))
    operations += [Operation(call, None, index, None, process) for process, (index, call) in started.items()]
    return operations


def _call(function: str, value: str) -> Hashable:
    if function == ":read":
        return Get()
    if function == ":write":
        return Put(value.encode())
    expected, new = value.strip("[]").split()
    return CompareAndSet(expected.encode(), new.encode())


def _result(kind: str, function: str, value: str) -> object:
    if function == ":read":
        return None if value == "nil" else value.encode()
    return ANY if function == ":write" else kind == ":ok"


@pytest.mark.needs("JEPSEN_HISTORIES")
def test_agrees_with_the_recorded_verdict() -> None:
    verdicts = dict(
        line.split("\t") for line in Path(HISTORIES, "verdicts.tsv").read_text().splitlines() if line
    )
    assert len(verdicts) == len(list(Path(HISTORIES).glob("*.log"))) == 60
    assert set(verdicts.values()) == {"true", "false"}
    for name, verdict in verdicts.items():
        assert check(Register(), _parse_jepsen_log(Path(HISTORIES, name))).linearizable is (
            verdict == "true"
        ), name


# --- Brute-force search ---------------------------------------------------------------------------------


def brute_force(model: Model[Hashable], operations: Sequence[Operation]) -> bool:
    """Checks by definition: tries each order of all completed operations and any of the unknown ones."""

    def search(state: Hashable, remaining: frozenset[int]) -> bool:
        if all(operations[index].completed is None for index in remaining):
            return True
        for index in remaining:
            operation = operations[index]
            rest = remaining - {index}
            if any(_precedes(operations[other], operation) for other in rest):
                continue
            after, result = model.apply(state, operation.call)
            fits = operation.completed is None or operation.result is ANY or operation.result == result
            if fits and search(after, rest):
                return True
        return False

    return search(model.initial, frozenset(range(len(operations))))


def _precedes(first: Operation, second: Operation) -> bool:
    return first.completed is not None and first.completed < second.invoked


VALUES = st.sampled_from([b"a", b"b"])
REGISTER_CALLS = st.one_of(
    st.just(Get()),
    st.builds(Put, VALUES),
    st.builds(CompareAndSet, st.sampled_from([None, b"a", b"b"]), VALUES),
    st.just(Delete()),
)
STRING_CALLS = st.one_of(
    st.just(Get()), st.just(Get()), st.builds(Append, VALUES), st.builds(Put, VALUES), st.just(Delete())
)
GROWING_CALLS = st.one_of(st.just(Get()), st.builds(Append, st.sampled_from([b"a", b"b", b"ab"])))
COUNTER_CALLS = st.one_of(st.just(Get()), st.builds(Increment, st.sampled_from([1, 1, 2, -1])))


@st.composite
def histories(draw: st.DrawFn, model: Model[Hashable], calls: st.SearchStrategy[Hashable]) -> list[Operation]:
    """Generates a history that is linearizable by construction, and may then corrupt some results.

    Each operation takes effect inside its interval. An unknown one takes effect at any time after its
    invocation, or never.
    """
    count = draw(st.integers(1, 7))
    planned: list[tuple[int, int, float, bool, Hashable]] = []
    for _ in range(count):
        invoked = draw(st.integers(0, 12))
        completed = invoked + draw(st.integers(0, 6))
        unknown = draw(st.integers(0, 3)) == 0
        effect = draw(st.integers(invoked, 24 if unknown else completed))
        planned.append((invoked, completed, effect, unknown, draw(calls)))
    order = sorted(range(count), key=lambda index: planned[index][2])
    state = model.initial
    operations: list[Operation | None] = [None] * count
    for index in order:
        invoked, completed, _, unknown, call = planned[index]
        if unknown and draw(st.booleans()):
            operations[index] = Operation(call, None, invoked, None)
            continue
        state, result = model.apply(state, call)
        operations[index] = Operation(call, result, invoked, None if unknown else completed)
    finished = [operation for operation in operations if operation is not None]
    for index in draw(st.lists(st.integers(0, count - 1), max_size=2)):
        victim, other = finished[index], finished[draw(st.integers(0, count - 1))]
        _, result = model.apply(draw(st.sampled_from(_states(model, finished))), victim.call)
        corrupted = draw(st.sampled_from([result, ANY, other.result]))
        finished[index] = Operation(victim.call, corrupted, victim.invoked, victim.completed)
    return finished


def _states(model: Model[Hashable], operations: Sequence[Operation]) -> list[Hashable]:
    states = [model.initial]
    for operation in operations:
        states.append(model.apply(states[-1], operation.call)[0])
    return states


LOST_UPDATE = [
    Operation(Put(b"a"), ANY, 0, 1),
    Operation(Put(b"b"), ANY, 2, 3),
    Operation(Get(), b"a", 4, 5),
]
# A put of the value that is there must not be linearized eagerly: it is needed after the put of b.
REDUNDANT_PUT_IS_NEEDED_LATER = [
    Operation(Put(b"a"), ANY, 0, 1),
    Operation(Put(b"a"), ANY, 2, 9),
    Operation(Put(b"b"), ANY, 3, 4),
    Operation(Get(), b"a", 10, 11),
]
UNKNOWN_SEEN_LATE = [
    Operation(Put(b"b"), None, 0, None),
    Operation(Put(b"a"), ANY, 1, 2),
    Operation(Get(), b"a", 3, 4),
    Operation(Get(), b"b", 5, 6),
]
UNKNOWN_SEEN_AND_UNSEEN = [*UNKNOWN_SEEN_LATE, Operation(Get(), b"a", 7, 8)]
UNKNOWN_SEEN_BEFORE_INVOKED = [Operation(Get(), b"b", 0, 1), Operation(Put(b"b"), None, 2, None)]


@pytest.mark.parametrize(
    ("operations", "linearizable"),
    [
        ([], True),
        (LOST_UPDATE, False),
        (REDUNDANT_PUT_IS_NEEDED_LATER, True),
        (UNKNOWN_SEEN_LATE, True),
        (UNKNOWN_SEEN_AND_UNSEEN, False),
        (UNKNOWN_SEEN_BEFORE_INVOKED, False),
    ],
)
def test_known_cases(operations: list[Operation], linearizable: bool) -> None:
    assert check(Register(), operations).linearizable is linearizable
    assert brute_force(Register(), operations) is linearizable


@pytest.mark.slow
@settings(max_examples=sample(1500), deadline=None)
@given(histories(Register(), REGISTER_CALLS))
@example(REDUNDANT_PUT_IS_NEEDED_LATER)
def test_register_agrees_with_brute_force(operations: list[Operation]) -> None:
    assert check(Register(), operations).linearizable is brute_force(Register(), operations)


@pytest.mark.slow
@settings(max_examples=sample(1000), deadline=None)
@given(histories(AppendString(), STRING_CALLS))
def test_append_string_agrees_with_brute_force(operations: list[Operation]) -> None:
    assert check(AppendString.of(operations), operations).linearizable is brute_force(
        AppendString(), operations
    )


@pytest.mark.slow
@settings(max_examples=sample(1000), deadline=None)
@given(histories(AppendString(), GROWING_CALLS))
def test_growing_string_agrees_with_brute_force(operations: list[Operation]) -> None:
    assert check(AppendString.of(operations), operations).linearizable is brute_force(
        AppendString(), operations
    )


@pytest.mark.slow
@settings(max_examples=sample(1000), deadline=None)
@given(histories(Counter(), COUNTER_CALLS))
def test_counter_agrees_with_brute_force(operations: list[Operation]) -> None:
    assert check(Counter(), operations).linearizable is brute_force(Counter(), operations)


# --- Diagnostics and cost ---------------------------------------------------------------------------------


def test_a_violation_reports_where_linearization_failed() -> None:
    verdict = check(Register(), LOST_UPDATE)
    assert [operation.call for operation in verdict.longest] == [Put(b"a"), Put(b"b")]
    assert verdict.stuck == (LOST_UPDATE[2],)


def test_a_search_over_its_bound_is_undecided() -> None:
    concurrent = [Operation(Put(b"%d" % index), ANY, 0, 100) for index in range(30)]
    assert (
        check(Register(), [*concurrent, Operation(Get(), b"x", 200, 201)], steps_max=500).linearizable is None
    )


def _busy_register(count: int, unknown_every: int) -> list[Operation]:
    """Generates overlapping operations from five clients.

    Some outcomes are unknown, and half of those took effect.
    """
    operations, state = [], None
    for index in range(count):
        unknown = index % unknown_every == unknown_every - 1
        if unknown or index % 3 == 0:
            value = b"%d" % index
            result: object = state is None
            if not unknown or index % 2:
                state = value
            operations.append(Operation(Put(value), result, index, None if unknown else index + 4.5))
        else:
            operations.append(Operation(Get(), state, index, index + 4.5))
    return operations


@pytest.mark.slow
def test_five_thousand_operations_on_a_key_take_few_steps_each() -> None:
    operations = _busy_register(5000, 40)
    steps_max = 10 * len(operations)
    assert check(Register(), operations, steps_max=steps_max).linearizable is True
    last = max(index for index, operation in enumerate(operations) if operation.call == Get())
    corrupted = [*operations]
    corrupted[last] = Operation(Get(), b"never written", operations[last].invoked, operations[last].completed)
    assert check(Register(), corrupted, steps_max=steps_max).linearizable is False


def test_many_unknown_appends_stay_tractable() -> None:
    """The reads show every third unknown append.

    Without pruning by the last read, every subset and order of the others would be a separate state.
    """
    operations, value = [], b""
    for index in range(600):
        token = b"%d;" % index
        unknown = index % 5 == 0
        if not unknown or index % 3 == 0:
            value += token
        operations.append(Operation(Append(token), len(value), index, None if unknown else index + 0.5))
    operations.append(Operation(Get(), value, 700, 701))
    assert check(AppendString.of(operations), operations).linearizable is True
    invalid = [*operations[:-1], Operation(Get(), value + b"lost;", 700, 701)]
    assert check(AppendString.of(invalid), invalid).linearizable is False


def test_many_equal_unknown_increments_stay_tractable() -> None:
    operations: list[Operation] = [Operation(Increment(1), None, index, None) for index in range(60)]
    operations += [Operation(Increment(1), 31 + index, 100 + index, 100.5 + index) for index in range(20)]
    assert check(Counter(), operations).linearizable is True
    operations.append(Operation(Get(), b"7", 200, 201))
    assert check(Counter(), operations).linearizable is False
