"""How backends report the progress of a read."""

from __future__ import annotations

import errno
import random
from functools import partial
from unittest.mock import Mock

import pytest

from raftkv.backup.buckets import rados
from raftkv.backup.buckets.progress import FILE_PIECE_BYTES, Abandoned, ReadProgress, read_stream
from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.tiered.objects import Copies
from tests.unit.backup.buckets.rados_bucket import binding, bucket

__all__ = ["binding", "bucket"]

DATA = random.Random(0).randbytes(3 * FILE_PIECE_BYTES)


@pytest.mark.parametrize(
    ("size", "steps"), [(0, 0), (5, 1), (FILE_PIECE_BYTES + 1, 2), (1 << 20, 3), (None, 3)]
)
def test_a_file_reports_each_piece(tmp_path, size, steps) -> None:
    directory, progress = open_bucket(tmp_path.as_uri(), {}), ReadProgress()
    directory.prepare()
    directory.write([("a", DATA)])
    assert progress.run(lambda: directory.read("a", 7, size)) == DATA[7:][:size]
    assert progress.steps == steps


def test_an_abandoned_read_stops_and_does_not_turn_to_the_mirror(binding, bucket) -> None:
    progress, read, mirror = ReadProgress(), Mock(side_effect=[bytes(FILE_PIECE_BYTES)] * 9), Mock()
    progress.is_abandoned = True
    binding.fail("read", errno.ETIMEDOUT)
    copies = Copies(bucket, "c" * 32, lambda: [mirror], on_lost=Mock())
    for job in (lambda: read_stream(read), lambda: copies.read(1, 0, 1)):
        with pytest.raises(Abandoned):
            progress.run(job)
    assert (read.call_count, mirror.read.call_count) == (1, 0)


@pytest.mark.parametrize("is_blocked", [False, True])
def test_a_read_from_ceph_progresses_while_its_object_answers_probes(binding, bucket, is_blocked) -> None:
    progress, steps_during_read = ReadProgress(), []
    bucket.write([("a", DATA)])

    def during_read(_: str) -> None:
        binding.fail("read" if is_blocked else "", errno.ETIMEDOUT)
        progress.start_probe()
        progress._probing.result()
        steps_during_read.append(progress.steps)

    binding.before = during_read
    assert progress.run(lambda: bucket.read("a", 0, 9)) == DATA[:9]
    assert steps_during_read == [0 if is_blocked else 1]
    assert len(binding.handles) == 2, "a probe must not queue behind the read"


@pytest.mark.parametrize(
    ("is_monitored", "size", "probes"), [(True, len(DATA), 1), (True, 9, 0), (False, len(DATA), 0)]
)
def test_probes_connect_before_the_first_large_read(bucket, monkeypatch, is_monitored, size, probes) -> None:
    monkeypatch.setattr(rados, "FIRST_PROBE_S", None)
    monkeypatch.setattr(bucket, "_probe", probe := Mock(side_effect=OSError))
    bucket.write([("a", DATA)])
    read = partial(bucket.read, "a", 0, size)
    for _ in range(2):
        assert (ReadProgress().run(read) if is_monitored else read()) == DATA[:size]
    assert probe.call_count == probes
