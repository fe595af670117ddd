"""The audit file loses nothing while it is unwritable, and it can be rotated."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.access import audit
from raftkv.access.audit import AccessedKeys, Audit, AuditFile, unwritten
from raftkv.errors import NotAudited

WRITE = AccessedKeys()
WRITE.check_key("write", b"a")


def event(text: str) -> logging.LogRecord:
    return logging.LogRecord("raftkv.audit", logging.INFO, "", 0, text, None, None)


def wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.fixture
def full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AuditFile]:
    monkeypatch.setattr(audit, "RETRY_S", 0.01)
    path = tmp_path / "audit.log"
    path.symlink_to("/dev/full")
    file = AuditFile(path, logging.Formatter("%(message)s"), str)
    yield file
    file.stop()


@pytest.mark.needs("linux")
def test_lines_are_buffered_until_the_disk_accepts_them(full_disk: AuditFile) -> None:
    full_disk.emit(event("one"))
    wait_for(lambda: full_disk.failure != "")
    full_disk.emit(event("two"))
    assert full_disk.failure == "No space left on device"
    full_disk.path.unlink()  # simulates freed space
    wait_for(lambda: full_disk.path.exists() and full_disk.path.read_text() == "one\ntwo\n")
    wait_for(lambda: not full_disk.failure)
    assert full_disk.path.stat().st_mode & 0o777 == 0o600


def test_failed_open_is_retried_without_a_new_event(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No event may come: a node that must audit its requests rejects them until the file is open."""
    monkeypatch.setattr(audit, "RETRY_S", 0.01)
    folder = tmp_path / "log"
    folder.mkdir()
    file = AuditFile(folder / "audit.log", logging.Formatter("%(message)s"), str)
    folder.rename(tmp_path / "away")
    file.emit(event("one"))
    wait_for(lambda: file.failure != "")
    folder.mkdir()
    wait_for(lambda: not file.failure)
    file.stop()
    assert file.path.read_text() == "one\n"


@pytest.mark.needs("linux")
def test_audited_actions_are_rejected_while_the_file_is_unwritable(full_disk: AuditFile) -> None:
    required = Audit(file=full_disk, recorded="writes", required=True)
    required.check()
    full_disk.emit(event("one"))
    wait_for(lambda: full_disk.failure != "")
    with pytest.raises(NotAudited, match="No space left on device"):
        required.check_touched(WRITE)
    required.check_touched(AccessedKeys())  # nothing that must be recorded
    Audit(file=full_disk, recorded="writes").check_touched(WRITE)  # not required
    full_disk.path.unlink()
    wait_for(lambda: not full_disk.failure)
    required.check_touched(WRITE)


@pytest.mark.needs("linux")
def test_slow_disk_counts_as_a_failure(full_disk: AuditFile, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "WAITING_MAX", 3)
    full_disk.emit(event("0"))
    wait_for(lambda: full_disk.failure != "")
    for number in range(3):
        assert not full_disk.is_full
        full_disk.emit(event(str(number)))
    assert full_disk.is_full


def test_file_is_reopened_after_rotation(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    file = AuditFile(path, logging.Formatter("%(message)s"), str)
    file.emit(event("before"))
    wait_for(lambda: path.read_text() == "before\n")
    path.rename(tmp_path / "audit.log.1")
    file.reopen()
    wait_for(path.exists)
    file.emit(event("after"))
    file.stop()
    assert path.read_text() == "after\n"
    assert (tmp_path / "audit.log.1").read_text() == "before\n"


def test_partially_written_line_is_rewritten_in_full() -> None:
    text = b"first\nsecond\nthird\n"
    for written in range(len(text) + 1):
        lines = (text[:written] + unwritten(text, written)).decode().splitlines()
        complete = dict.fromkeys(line for line in lines if line in ("first", "second", "third"))
        assert list(complete) == ["first", "second", "third"]


@pytest.mark.needs("linux")
def test_lines_beyond_the_queue_are_counted_and_the_outage_is_logged_once(
    full_disk: AuditFile, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftkv.server")
    monkeypatch.setattr(audit, "QUEUED_MAX", 2)
    full_disk.add("0")
    wait_for(lambda: full_disk.failure != "")
    for line in "1234":
        full_disk.add(line)
    full_disk.path.unlink()
    wait_for(lambda: not full_disk.failure)

    assert full_disk.path.read_text() == "0\n1\n2\n"
    assert caplog.messages == [
        f"audit_not_written path={full_disk.path} reason=No space left on device",
        f"audit_written_again path={full_disk.path} lost=2",
    ]
    full_disk.add("5")
    full_disk.stop()
    full_disk._thread.join()
    assert len(caplog.messages) == 2


def test_a_line_that_arrives_between_a_write_and_the_stop_is_kept(tmp_path: Path) -> None:
    has_written = threading.Event()

    class Preempted(AuditFile):
        def _write_all(self) -> None:
            super()._write_all()
            has_written.set()
            self._stopping.wait()

    file = Preempted(tmp_path / "audit.log", logging.Formatter("%(message)s"), str)
    file.add("first")
    has_written.wait()
    file.add("last")
    file.stop()
    file._thread.join()
    assert file.path.read_text() == "first\nlast\n"


def test_lines_that_a_slow_disk_has_lost_are_reported(tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(audit, "QUEUED_MAX", 1)
    monkeypatch.setattr(audit, "BATCH_S", 3600.0)  # Nothing is written before `stop`.
    monkeypatch.setattr(audit, "RETRY_S", 3600.0)
    caplog.set_level(logging.INFO, audit.server_log.name)
    file = AuditFile(tmp_path / "audit.log", logging.Formatter("%(message)s"), str)
    for line in ("one", "two", "three"):
        file.add(line)
    file.stop()
    assert file.path.read_text() == "one\n"
    assert f"audit_written_again path={file.path} lost=2" in caplog.messages


def request(reads: str = "", writes: str = "") -> AccessedKeys:
    touched = AccessedKeys()
    for key in reads:
        touched.check_between("read", key.encode() + b"1", key.encode() + b"3")
    for key in writes:
        touched.check_key("write", key.encode())
    return touched


@pytest.mark.parametrize(
    ("recorded", "touched", "keys"),
    [
        ("writes", request(reads="r"), None),
        ("writes", request(reads="r", writes="w"), ([], ["w"])),
        ("all", request(reads="r"), (["r"], [])),
        ("all", request(writes="w"), ([], ["w"])),
        ("all", request(), None),
    ],
)
def test_a_slow_disk_rejects_exactly_the_requests_that_get_a_line(
    recorded, touched: AccessedKeys, keys
) -> None:
    lines = []
    file = SimpleNamespace(
        failure="",
        is_full=True,
        access_line=lambda *_, reads, writes, **__: (list(reads), list(writes)),
        add=lines.append,
    )
    with_file = Audit(file=file, recorded=recorded, required=True)
    for each in (with_file, Audit(recorded=recorded, required=True)):
        with pytest.raises(NotAudited, match="too slow") if keys and each is with_file else nullcontext():
            each.check_touched(touched)
        each.touched("who", "what", touched, status=200, revision=1, request_id="r")
    assert lines == ([keys] if keys else [])


def test_a_stop_writes_all_events_in_the_files_format_and_closes_it(tmp_path, monkeypatch, caplog) -> None:
    """This holds even if each write is partial, and the file has been rotated."""
    opened = []

    def open_and_note(*arguments) -> int:
        opened.append(os.open(*arguments))
        return opened[-1]

    def close(file: int) -> None:
        opened.remove(file)
        os.close(file)

    def write_one_line(file: int, text: bytes) -> int:
        return os.write(file, text.splitlines(keepends=True)[0])

    calls = {"open": open_and_note, "close": close, "write": write_one_line}
    monkeypatch.setattr(audit, "os", SimpleNamespace(**vars(os) | calls))
    monkeypatch.setattr(audit, "BATCH_S", 3600.0)
    monkeypatch.setattr(audit, "RETRY_S", 3600.0)
    caplog.set_level(logging.INFO, audit.server_log.name)
    file = AuditFile(tmp_path / "audit.log", logging.Formatter("%(levelname)s %(message)s"), str)
    file.path.rename(tmp_path / "audit.log.1")
    for number in range(2):
        Audit(file=file).record(logging.INFO, "event number=%d", number)
    file.stop()

    assert (file.path.read_text(), opened) == ("INFO event number=0\nINFO event number=1\n", [])
    assert not [record for record in caplog.records if record.name == audit.server_log.name]


def test_an_idle_file_stops_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "RETRY_S", 20.0)
    file = AuditFile(tmp_path / "audit.log", logging.Formatter(), str)
    file.stop()
    assert not file._thread.is_alive()
