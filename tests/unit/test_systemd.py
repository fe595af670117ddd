"""Priorities go to systemd's journal, and to no other reader of the log."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import pytest

from raftkv.server.systemd import is_journal, with_priority


def test_every_line_of_a_traceback_has_the_priority() -> None:
    assert with_priority("failed\nTraceback", logging.ERROR) == "<3>failed\n<3>Traceback"
    assert with_priority("detail", logging.DEBUG) == "<7>detail"


def test_a_redirected_stream_is_not_the_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / "journal").open("w") as journal, (tmp_path / "file").open("w") as file:
        status = os.fstat(journal.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        assert is_journal(journal)
        assert not is_journal(file)
