"""A recovery in place keeps all of the old data, however often it runs."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.errors import Fatal
from raftkv.node import copies, in_place, rollback_detection, succession
from raftkv.node.in_place import old_data_in, set_aside
from raftkv.node.peers import identity

FILES = ("journal/1", "snapshots/1", identity.FILE, copies.FILE, rollback_detection.FILE, succession.FILE)


def fill(directory: Path, text: str) -> None:
    for name in FILES:
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)


def texts_in(directory: Path) -> set[str]:
    return {(directory / name).read_text() for name in FILES}


@pytest.mark.parametrize("has_links", [True, False])
def test_each_recovery_keeps_its_own_old_data(tmp_path: Path, monkeypatch, has_links: bool) -> None:
    if not has_links:
        monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))
    (tmp_path / "before-recovery-9").mkdir()
    for number in ("10", "11"):
        fill(tmp_path, number)
        assert old_data_in(tmp_path) == tmp_path
        kept = set_aside(tmp_path)
        assert old_data_in(tmp_path) == set_aside(tmp_path) == kept, "an interrupted one continues"
        assert not any((tmp_path / name).exists() for name in FILES)
        identity.end_restore(tmp_path)
    assert [texts_in(tmp_path / f"before-recovery-{number}") for number in (10, 11)] == [{"10"}, {"11"}]


def test_a_failure_to_keep_the_old_data_deletes_none_of_it(tmp_path: Path, monkeypatch) -> None:
    fill(tmp_path, "old")
    with monkeypatch.context() as patch:
        patch.setattr(in_place, "sync_directory", Mock(side_effect=OSError))
        with pytest.raises(Fatal):
            set_aside(tmp_path)
    assert texts_in(tmp_path) == texts_in(set_aside(tmp_path)) == {"old"}
