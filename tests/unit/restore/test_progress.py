"""Tests for the progress output of a restore."""

from __future__ import annotations

import io
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.backup.reading.moments import text_of
from raftkv.backup.reading.recovery import Target
from raftkv.model import Member
from raftkv.restore.progress import ProgressBar
from raftkv.restore.restore import NewCluster, restore_from
from raftkv.restore.values import Destination
from raftkv.storage.snapshot.codec import time_of
from tests.unit.backup_samples import Source


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def run_steps(out: io.StringIO) -> tuple[list[str], list[str]]:
    """Runs ten steps of one second each, with a printed line in between."""
    lines: list[str] = []
    now_s = 0.0
    with ProgressBar(lines.append, out, lambda: now_s) as bar:
        for done in range(1, 11):
            bar.show("reading", done, 10)
            now_s += 1.0
            if done == 5:
                bar.report("a line")
    return lines, out.getvalue().split("\r\x1b[K")


def test_a_terminal_shows_a_bar_and_the_time_left() -> None:
    lines, drawn = run_steps(Terminal())
    assert lines == ["a line"]
    assert "reading [###############---------------] 50%, 4 s left" in drawn
    assert drawn[drawn.index("reading [###############---------------] 50%, 4 s left") + 1] == "", "cleared"
    assert drawn[-1] == "", "nothing stays"


def test_a_bar_appears_only_for_a_long_step_that_has_begun_and_is_not_redrawn_at_once() -> None:
    shown = io.BytesIO()
    terminal = io.TextIOWrapper(shown)  # It buffers what is not flushed.
    terminal.isatty = lambda: True
    times_s = iter([0, 0.5, 2, 2, 2.01, 3])
    bar = ProgressBar(print, terminal, times_s.__next__)

    for done in (1, 2, 0, 4, 5, 6):
        bar.show("reading", done, 10)

    assert re.findall(rb"\d+%", shown.getvalue()) == [b"40%", b"60%"]


def test_a_pipe_gets_only_the_lines() -> None:
    assert run_steps(io.StringIO()) == (["a line"], [""])


def restore(directory: Path, report: Callable[[str], None]) -> None:
    url = (directory / "store").as_uri()
    members = [Member("n1", "127.0.0.1:8401", "http://127.0.0.1:8400")]
    new = NewCluster(members=members, directories={"n1": directory / "n1"}, store=Destination(url))
    restore_from(url, Target(), new, report)


def test_a_restore_shows_each_step_to_completion(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = Source(tmp_path / "source", bucket=DirectoryBucket(tmp_path / "store"))
    source.publish(8)
    source.archive(11, 25)
    steps: dict[str, tuple[int, int]] = {}
    monkeypatch.setattr(ProgressBar, "show", lambda _, step, *progress: steps.update({step: progress}))
    restore(tmp_path, print)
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
