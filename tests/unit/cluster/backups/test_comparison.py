"""Diffs between two points in time and rollback of single keys, checked against a dict model."""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Iterable
from dataclasses import replace
from itertools import permutations
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cluster.backups.comparison import EXAMPLES_MAX, RevertPlan, batch_line, differences, items_of
from raftkv.api.rest.keyspace.batch_lines import parse_line
from raftkv.api.wire.responses import encode_json
from raftkv.backup.layout import stored_log
from raftkv.backup.reading.changes import Changes
from raftkv.backup.reading.recovery import BackupHistory, Target, read_history
from raftkv.client.encoding import to_json
from raftkv.config.limits import Limits
from raftkv.kv.command import encode, encode_entry
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command, Delete, DeletePrefix, KeepHistory, Put
from raftkv.kv.prefixes import prefix_end
from raftkv.kv.table import TableView
from raftkv.model import DEFAULT_CONTENT_TYPE, Item, Reference, Rejected
from tests.unit.backup_samples import CLUSTER, TERM, Source, log_time_ms

Model = dict[bytes, bytes]


@pytest.fixture(autouse=True)
def small_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_log, "SEAL_BYTES", 300)
    monkeypatch.setattr(stored_log, "SECTION_RANGES", 2)


def item(
    key: bytes, value: bytes, revision: int = 1, kind: str = DEFAULT_CONTENT_TYPE, lease: int = 0
) -> Item:
    return Item(key, value, kind, revision, revision, 1, lease)


def planned(now: Iterable[Item], past_state: Iterable[Item], *, only_missing: bool = False) -> RevertPlan:
    plan = RevertPlan(only_missing)
    plan.add(now, past_state)
    return plan


# --- Diffs -----------------------------------------------------------------------------------------------


def test_diff_compares_value_and_type_but_not_revision() -> None:
    old = [item(b"a", b"1"), item(b"b", b"1"), item(b"c", b"1"), item(b"d", b"1")]
    new = [item(b"b", b"1", 7), item(b"c", b"2", 8), item(b"d", b"1", 9, "text/plain"), item(b"e", b"1")]
    diffs = [(diff.key, diff.kind) for diff in differences(old, new)]
    assert diffs == [(b"a", "deleted"), (b"c", "changed"), (b"d", "changed"), (b"e", "created")]


@pytest.mark.parametrize(("value", "differs"), [(b"1", False), (b"2", True)])
def test_a_value_in_memory_is_compared_with_one_in_the_store_by_its_digest(
    value: bytes, differs: bool
) -> None:
    stored = replace(item(b"a", b""), reference=Reference(1, 0, 1, hashlib.sha256(b"1").digest()))
    for old, new in permutations([stored, item(b"a", value)]):
        assert bool(list(differences([old], [new]))) == differs


def test_a_plan_counts_all_writes_but_shows_only_the_first() -> None:
    now = [item(b"%02d" % number, b"") for number in range(EXAMPLES_MAX + 1)]
    plan = planned(now, [item(b"gone", b"")])
    assert plan.counts == {"created": 1, "changed": 0, "deleted": len(now)}
    assert [example.old for example in plan.examples] == now[:EXAMPLES_MAX]


def test_a_plan_leaves_keys_with_a_lease_alone() -> None:
    now = [item(b"lock", b"me", lease=5), item(b"mine", b"1"), item(b"new", b"1", lease=6)]
    past_state = [item(b"gone", b"1", lease=4), item(b"lock", b"you"), item(b"mine", b"2", lease=3)]
    plan = planned(now, past_state)
    assert (plan.writes, len(plan.leased_keys)) == ([], 4)


def test_a_plan_for_missing_keys_changes_and_deletes_nothing() -> None:
    now, past_state = [item(b"b", b"1", 7), item(b"c", b"1", 8)], [item(b"a", b"1"), item(b"b", b"2")]
    assert [write[:2] for write in planned(now, past_state).writes] == [(b"a", 0), (b"b", 7), (b"c", 8)]
    assert [write[:2] for write in planned(now, past_state, only_missing=True).writes] == [(b"a", 0)]


# --- against the model -----------------------------------------------------------------------------------

keys = st.sampled_from([b"a", b"a/1", b"a/2", b"a/\xff", b"b", b"b/1"])
commands = st.one_of(
    st.builds(Put, keys, st.binary(max_size=2)),
    st.builds(Put, keys, st.binary(max_size=2)),
    st.builds(Delete, keys),
    st.builds(DeletePrefix, st.sampled_from([b"a/", b"b"]), st.just(100)),
)
prefixes = st.sampled_from([b"", b"a", b"a/", b"b"])


class RecordedHistory:
    """A store with one command per log entry, and the model's state after each."""

    def __init__(self, directory: Path, log: list[Command], snapshots: set[int]) -> None:
        self.source = Source(directory, count=0)
        self.last = len(log) + 1
        self.models: list[Model] = [{}, {}]
        self.touched: list[set[bytes]] = [set(), set()]  # per entry
        self.revisions = [0, 0]
        for index, command in enumerate(log, 2):
            self.source.log[index] = (TERM, b"\0" + encode_entry(log_time_ms(index), [encode(command)]))
            model, touched = apply_to_model(self.models[-1], command)
            self.models.append(model)
            self.touched.append(touched)
            begins = isinstance(command, KeepHistory)
            self.revisions.append(self.revisions[-1] + (len(touched) > 0 or begins))
        newest = None
        for index in sorted({snapshot for snapshot in snapshots if snapshot < self.last} | {self.last}):
            newest = self.source.archive(index, newest=newest)
            if index in snapshots:
                self.source.publish(index)

    def last_change(self, prefix: bytes, index: int) -> int:
        """Returns the revision of the last entry up to `index` that touched such a key, or 0."""
        for entry in range(index, 1, -1):
            if any(key.startswith(prefix) for key in self.touched[entry]):
                return self.revisions[entry]
        return 0


def apply_to_model(model: Model, command: Command) -> tuple[Model, set[bytes]]:
    match command:
        case Put(key=key, value=value):
            return model | {key: value}, {key}
        case Delete(key=name) | DeletePrefix(prefix=name):
            exact = isinstance(command, Delete)
            deleted = {key for key in model if key == name or (key.startswith(name) and not exact)}
            return {key: value for key, value in model.items() if key not in deleted}, deleted
        case _:
            return model, set()


def under_prefix(model: Model, prefix: bytes) -> Model:
    return {key: value for key, value in model.items() if key.startswith(prefix)}


@pytest.mark.slow
@pytest.mark.parametrize("prelude", [[], [KeepHistory(3, 1 << 20, 1 << 40, 0)]])
@settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(
    log=st.lists(commands, min_size=1, max_size=12),
    snapshots=st.sets(st.integers(2, 14), max_size=3),
    moments=st.tuples(st.integers(0, 99), st.integers(0, 99)),
    prefix=prefixes,
)
def test_diff_and_rollback_agree_with_the_model(
    prelude: list[Command], log: list[Command], snapshots: set[int], moments: tuple[int, int], prefix: bytes
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        past = RecordedHistory(Path(directory), [*prelude, *log], snapshots)
        first, last = (moment % past.last + 1 for moment in moments)

        def read(history: BackupHistory) -> tuple[TableView, TableView]:
            before = history.state(Target(to_index=first))
            old = before.machine.view(prefix, prefix_end(prefix))
            after = history.state(Target(to_index=last), before)
            return old, after.machine.view(prefix, prefix_end(prefix))

        old, new = read_history(past.source.store, "", read)
        diffs = {
            difference.key: tuple(side and side.value for side in difference)
            for difference in differences(items_of(old), items_of(new))
        }
        past_state, now = under_prefix(past.models[first], prefix), under_prefix(past.models[last], prefix)
        assert diffs == {
            key: (past_state.get(key), now.get(key))
            for key in past_state | now
            if past_state.get(key) != now.get(key)
        }

        running = past.source.machine(past.last)
        recovered = past.source.recover(to_index=first).machine
        write(running, build_plan(running, recovered, prefix), recovered)
        assert values(running) == (
            past.models[past.last].items() - under_prefix(past.models[past.last], prefix).items()
            | past_state.items()
        )


@pytest.mark.slow
@settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(
    log=st.lists(commands, min_size=1, max_size=12),
    snapshots=st.sets(st.integers(2, 14), max_size=3),
    begins=st.booleans(),
    prefix=prefixes,
)
def test_last_change_matches_the_model(
    log: list[Command], snapshots: set[int], begins: bool, prefix: bytes
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        past = RecordedHistory(
            Path(directory), [KeepHistory(3, 1 << 20, 1 << 40, 0), *log] if begins else log, snapshots
        )
        changes = Changes(prefix, prefix_end(prefix), 1)
        for index in range(1, past.last + 1):
            history = BackupHistory(past.source.store, CLUSTER)
            parts = history.search(Target(to_index=index), changes)
            actual = next((changes.found[-1].revision for _ in parts if changes.found), 0)
            assert actual == past.last_change(prefix, index)


def build_plan(running: Machine, past_state: Machine, prefix: bytes = b"") -> RevertPlan:
    end = prefix_end(prefix)
    return planned(items_of(running.view(prefix, end)), items_of(past_state.view(prefix, end)))


def write(running: Machine, plan: RevertPlan, past_state: Machine) -> int:
    """Applies the lines of a batch as a node does. Returns how many were rejected."""
    refused = 0
    for planned_write in plan.writes:
        line = batch_line(planned_write, past_state.get(planned_write.key))
        operation = parse_line(encode_json(to_json(line)), Limits()).operation
        assert operation is not None
        applied = running.apply(running.applied_index + 1, 0, operation)
        refused += isinstance(applied.result, Rejected)
    return refused


def values(machine: Machine) -> set[tuple[bytes, bytes]]:
    return {(item.key, item.value) for item in items_of(machine.view(b"", None))}


# --- concurrent writes and gaps ----------------------------------------------------------------------------


def test_keys_written_after_planning_are_left_alone(tmp_path: Path) -> None:
    log: list[Command] = [
        Put(b"a", b"1"),
        Put(b"b", b"1"),
        Put(b"c", b"1"),
        DeletePrefix(b"", 9),
        Put(b"d", b"1"),
    ]
    history = RecordedHistory(tmp_path, log, set())
    running, past_state = history.source.machine(history.last), history.source.machine(4)
    plan = build_plan(running, past_state)
    for command in (Put(b"a", b"mine"), Put(b"d", b"mine")):
        running.apply(running.applied_index + 1, 0, command)
    assert write(running, plan, past_state) == 2
    assert values(running) == {(b"a", b"mine"), (b"b", b"1"), (b"c", b"1"), (b"d", b"mine")}
