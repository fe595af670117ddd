"""The stores and mirrors of every release open whole: all that their status offers passes today's check."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from raftkv.backup.reading.recovery import BackupHistory, Target
from raftkv.backup.repair.check import Check
from raftkv.config.secrets import read_backup_keys
from raftkv.restore.restore import open_store
from tests.releases.archives import DATA_ARCHIVES, VALUE_ARCHIVES, extract, raftkv


@pytest.mark.parametrize("archive", [*DATA_ARCHIVES, *VALUE_ARCHIVES])
def test_every_offered_moment_is_sound(archive: Path, tmp_path: Path, monkeypatch) -> None:
    extract(archive, tmp_path, monkeypatch)
    for directory in (tmp_path / "store", *tmp_path.glob("mirror")):
        status = json.loads(raftkv("backup", "status", "--from", directory, "-o", "json"))
        assert status["restorable"]
        assert not any(status[loss] for loss in ("damaged", "lost_entries", "lost_values", "lost_end"))
        with open_store(str(directory), read_backup_keys(None, os.environ)[0]) as store:
            check, history = Check(store), BackupHistory(store, status["cluster"])
            for snapshot in status["bytes_of"]:
                check.snapshot(history.cluster, snapshot)
            assert all(history.accepts(each.time_ms) for each in history.listed_points() if each.time_ms)
            for span in history.offered:
                for end in (span.begin, span.end):
                    assert not check.problem_with_values(
                        history.cluster, check.state(Target(to_index=end.index)).machine
                    )
            assert store.catalogue(history.cluster) == history.catalogue
