"""Logging never blocks the caller, and reports how many lines were dropped."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from raftkv.server.logs import LogWriter
from tests.support.waiting import HANG_S, wait_until
from tests.unit.server.pipes import fill


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


@pytest.mark.parametrize("blocking", [True, False])
def test_a_stalled_reader_drops_lines_and_does_not_block_the_caller(
    pipe: tuple[int, int], blocking: bool, caplog: pytest.LogCaptureFixture
) -> None:
    read_end, write_end = pipe
    filled = fill(write_end)
    os.set_blocking(write_end, blocking)
    writer = LogWriter(write_end, queued_bytes_max=20)
    for number in range(100):
        writer.write(f"{number:03}\n")
    assert not writer.drain(0.01)
    while filled:
        filled -= len(os.read(read_end, filled))
    assert writer.drain(HANG_S)
    assert os.read(read_end, 1000) == b"000\n001\n002\n003\n004\n"
    wait_until(lambda: caplog.messages == ["log_lines_dropped count=95"])


@pytest.mark.needs("linux")
def test_a_full_disk_does_not_stop_the_writer() -> None:
    with open("/dev/full", "w") as full:
        writer = LogWriter(full.fileno())
        for _ in range(2):
            writer.write("a line\n")
            assert writer.drain(HANG_S)
