"""A log has one result: in every release, however the data is laid out, and whenever a node restarts."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import pytest

from raftkv.backup.tiered.resolver import has_offloaded_value
from raftkv.kv.command import decode
from raftkv.kv.idempotency import KEEP_MS, Known, Qualified
from raftkv.kv.image import Layout
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command, Forwarded
from raftkv.model import IdempotencyExpired, IdempotencyMismatch
from tests.releases.history import RELEASES
from tests.releases.stored_logs import FILE_NAME, describe, read_logs
from tests.unit.kv.logs import TOPICS, log_of, shrink_steps
from tests.unit.kv.rebuilding import assert_rebuilds
from tests.unit.kv.totals import assert_totals
from tests.unit.snapshot_samples import reloaded

FROZEN = sorted(Path(__file__).parents[2].glob(f"golden/releases/*/{FILE_NAME}"))


def test_the_latest_release_has_frozen_logs() -> None:
    assert RELEASES[-1].golden / FILE_NAME in FROZEN


@pytest.mark.parametrize("file", FROZEN, ids=lambda file: file.parent.name)
def test_a_log_has_the_same_results_in_every_release(file: Path) -> None:
    """Never record these logs again: a difference means that members of different releases would diverge."""
    for topic, log in read_logs(file).items():
        machine = Machine()
        for (index, time_ms, encoded), expected in zip(log.commands, log.outcomes, strict=True):
            command = decode(encoded)
            assert describe(machine.apply(index, time_ms, command)) == expected, (topic, index, command)
        assert machine.state_hash == log.state_hash, topic


def test_every_command_succeeds_in_some_log() -> None:
    used = {
        type(command) for topic in TOPICS for *_, command, each in log_of(topic)[0] if not each.result.failed
    }
    assert set(get_args(Command)) - used == {Forwarded}


@pytest.mark.parametrize("topic", TOPICS)
def test_results_depend_on_neither_step_sizes_nor_restarts(topic: str, monkeypatch) -> None:
    log, state_hash = log_of(topic)
    shrink_steps(monkeypatch)
    machine, outcomes = Machine(), []
    for index, time_ms, command, _ in log:
        if index != machine.applied_index and index % 10 == 0:
            assert_totals(machine)
            if index % 150 == 0:
                assert_rebuilds(machine)
                machine = reloaded(machine, Layout.SHARED if index % 300 else Layout.REPEATED).copy()
        outcomes.append(machine.apply(index, time_ms, command))
    for outcome, (*_, command, expected) in zip(outcomes, log, strict=True):  # Lazy items are read this late.
        assert outcome == expected, command
    assert machine.state_hash == state_hash


@pytest.mark.parametrize("topic", ["keys", "locks", "quotas", "cold_values"])
def test_every_field_of_a_result_survives_in_its_stored_outcome(topic: str, monkeypatch) -> None:
    results = [each.result for *_, each in log_of(topic)[0][:400] if each.result.final]
    results = [each for each in results if not isinstance(each, IdempotencyExpired | IdempotencyMismatch)]
    shrink_steps(monkeypatch)
    table, kinds = (
        Machine().idempotency,
        [(b"k%d", b"f"), (b"c/%d", b"f"), (b"k%d", Qualified(b"f", KEEP_MS))],
    )
    for number, result in enumerate(results, 1):
        name, fingerprint = kinds[number % len(kinds)]
        table.keep(table.lookup(name % number, fingerprint), fingerprint, result, 0)
        assert table.lookup(name % number, fingerprint) == Known(result, replayed=True)
    found = [result for batch in table.results_with_references() for result in batch]
    assert sum(map(has_offloaded_value, found)) == sum(map(has_offloaded_value, results))
