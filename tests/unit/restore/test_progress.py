"""Tests for the progress output of a restore."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.recovery import Target
from raftkv.model import Member
from raftkv.restore.restore import NewCluster, restore_from
from raftkv.restore.values import Destination
from raftkv.storage.snapshot.codec import time_of
from tests.unit.backup_samples import Source


def restore(directory: Path, *callbacks: Callable[..., None]) -> None:
    url = (directory / "store").as_uri()
    members = [Member("n1", "127.0.0.1:8401", "http://127.0.0.1:8400")]
    new = NewCluster(members=members, directories={"n1": directory / "n1"}, store=Destination(url))
    restore_from(url, Target(), new, *callbacks)


def test_a_restore_shows_each_step_to_completion(tmp_path: Path) -> None:
    source = Source(tmp_path / "source", bucket=DirectoryBucket(tmp_path / "store"))
    source.publish(8)
    source.archive(11, 25)
    steps: dict[str, tuple[int, int]] = {}
    restore(tmp_path, print, lambda step, *progress: steps.update({step: progress}))
    assert list(steps) == ["reading the snapshot", "reading the log", "writing n1"]
    assert all(done == total for done, total in steps.values())


@pytest.mark.parametrize("with_log", [False, True])
def test_a_restore_reports_the_time_of_its_state(tmp_path: Path, with_log: bool) -> None:
    """The store may be older than the operator expects, or may have lost its log."""
    source = Source(tmp_path / "source", bucket=DirectoryBucket(tmp_path / "store"))
    state_time_ms = time_of(source.publish(8).id)
    if with_log:
        source.archive(9)
        state_time_ms = source.recover().time_ms
    lines: list[str] = []
    restore(tmp_path, lines.append)
    assert any(line.startswith("log: ") and line.endswith(f"from {text_of(state_time_ms)}") for line in lines)
