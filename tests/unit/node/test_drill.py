"""Restore drills: what they detect, and the resource limits of their process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from raftkv.backup.buckets.directory import DirectoryBucket
from raftkv.errors import RaftkvError
from raftkv.node import drill, drill_schedule
from raftkv.node.drill import NICENESS, Request, problem_of
from raftkv.node.drill_schedule import Drills, DrillSettings, is_due_here
from raftkv.storage.snapshot.codec import Manifest
from tests.unit.backup_samples import Source
from tests.unit.snapshot_samples import publish

LAST = 31
ENOUGH_BYTES = 1 << 30


def make_backup(directory: Path) -> tuple[Source, Manifest]:
    """Returns a store with a snapshot and the log after it, and a follower's state at the log's end."""
    source = Source(directory, bucket=DirectoryBucket(directory / "store"))
    source.publish(20)
    source.archive(10, 25, LAST)
    return source, publish(source.local, source.machine(LAST))


def fail_on_wait(_: float) -> None:
    raise AssertionError("the drill waited although the log is complete")


def test_intact_backup_passes(tmp_path: Path) -> None:
    source, expected = make_backup(tmp_path)
    assert problem_of(source.store, expected, fail_on_wait) == ""


def test_state_mismatch_is_reported(tmp_path: Path) -> None:
    source, expected = make_backup(tmp_path)
    other = msgspec.structs.replace(expected, sha256="0" * 64)
    assert "a restore produces sha256" in problem_of(source.store, other, fail_on_wait)


def test_corruption_is_reported_even_if_the_log_covers_it(tmp_path: Path) -> None:
    source, expected = make_backup(tmp_path)
    (upload,) = source.snapshots.catalogue().snapshots
    source.bucket.write([(upload.chunk_objects(0)[0], b"rot")])
    problem = problem_of(source.store, expected, fail_on_wait)
    assert "a restore still produces the correct state" in problem
    assert upload.chunk_objects(0)[0] in problem


def test_log_that_ends_early_is_reported(tmp_path: Path) -> None:
    source, _ = make_backup(tmp_path)
    waited: list[float] = []
    source.log[LAST + 1] = source.log[LAST]
    with pytest.raises(RaftkvError, match=f"log entry {LAST + 1} can't be restored"):
        problem_of(source.store, publish(source.local, source.machine(LAST + 1)), waited.append)
    assert sum(waited) == 60


@pytest.mark.parametrize(
    ("leader", "voters", "expected"),
    [
        ("n1", ("n1", "n2", "n3"), ["n2"]),
        ("n2", ("n1", "n2", "n3"), ["n1"]),
        ("n1", ("n1",), ["n1"]),
        (None, ("n1", "n2", "n3"), []),
    ],
)
def test_one_member_runs_the_drills(leader: str | None, voters: tuple[str, ...], expected: list[str]) -> None:
    assert [name for name in ("n1", "n2", "n3") if is_due_here(name, leader, voters)] == expected


# --- the process -----------------------------------------------------------------------------------------


def start(request: Request) -> subprocess.Popen[bytes]:
    process = subprocess.Popen(
        [sys.executable, "-m", "raftkv.node.drill"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdin is not None
    process.stdin.write(msgspec.json.encode(request) + b"\n")
    process.stdin.flush()
    return process


def read_result(request: Request) -> bytes:
    with start(request) as process:
        assert process.stdout is not None
        return process.stdout.readline()


async def test_a_drill_reports_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drill_schedule, "SECONDS_MAX", 0)
    engine = SimpleNamespace(name="n1", compaction=SimpleNamespace(request=lambda done: None))
    drills = Drills(DrillSettings(1.0, "file:///store", {}, (), lambda: None), engine)
    await drills._drill()
    assert drills.status().error == "a restore takes more than 0 s"


@pytest.mark.parametrize(("problem", "expected"), [("the store is down", 3), ("", 1)])
async def test_only_a_failed_drill_is_repeated_early(monkeypatch, problem: str, expected: int) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, time=lambda: clock.now)
    monkeypatch.setattr(drill_schedule, "time", clock)
    monkeypatch.setattr(Drills, "_restore", AsyncMock(return_value=problem))
    core = SimpleNamespace(leader="n1", membership=SimpleNamespace(voters=["n1"]))
    engine = SimpleNamespace(
        name="n1", core=core, compaction=SimpleNamespace(request=lambda done: done(None))
    )
    drills = Drills(DrillSettings(86_400.0, "file:///store", {}, (), lambda: None), engine)
    for _ in range(6):
        clock.now += drill_schedule.FIRST_DELAY_S / 2
        await drills.step()
    assert drills.status().failures + drills.status().successes == expected


@pytest.mark.slow
def test_process_prints_one_result_line(tmp_path: Path) -> None:
    source, expected = make_backup(tmp_path)
    assert read_result(Request(source.store.url, expected, ENOUGH_BYTES)) == b"\n"
    other = msgspec.structs.replace(expected, keys=7)
    assert b"this node has 7" in read_result(Request(source.store.url, other, ENOUGH_BYTES))


@pytest.mark.slow
def test_process_respects_its_memory_limit(tmp_path: Path) -> None:
    source, expected = make_backup(tmp_path)
    assert b"MiB of memory, but only 100 MiB" in read_result(Request(source.store.url, expected, 100 << 20))


@pytest.mark.needs("linux")
@pytest.mark.slow
def test_process_runs_at_low_priority_and_exits_with_the_node(tmp_path: Path) -> None:
    source, expected = make_backup(tmp_path)
    later = msgspec.structs.replace(expected, index=LAST + 1)  # never reached
    with start(Request(source.store.url, later, ENOUGH_BYTES)) as process:
        stat = Path(f"/proc/{process.pid}/stat")
        while int(stat.read_text().rpartition(")")[2].split()[16]) != NICENESS:
            assert process.poll() is None
        assert process.stdin is not None
        process.stdin.close()  # as the kernel does for a node that was killed
        assert process.wait(timeout=30) == 1


def test_each_difference_counts_except_for_the_bytes_of_an_older_release(tmp_path: Path) -> None:
    _, restored = make_backup(tmp_path)
    older = msgspec.structs.replace(restored, cutting=None, sha256="0" * 64)
    assert drill._difference(older, restored) == ""
    for field, value in (("keys", 7), ("state_hash", "00")):
        assert field in drill._difference(msgspec.structs.replace(older, **{field: value}), restored)


async def test_the_process_gets_all_settings_and_its_result_becomes_the_status(tmp_path, monkeypatch) -> None:
    _, expected = make_backup(tmp_path)
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, time=lambda: clock.now)
    process = Mock(stdout=AsyncMock(), wait=AsyncMock())
    spawn = AsyncMock(return_value=process)
    monkeypatch.setattr(drill_schedule, "time", clock)
    monkeypatch.setattr(drill_schedule.asyncio, "create_subprocess_exec", spawn)
    core = SimpleNamespace(leader="n1", membership=SimpleNamespace(voters=["n1"]))
    engine = SimpleNamespace(name="n1", core=core, compaction=Mock(request=lambda done: done(expected)))
    drills = Drills(DrillSettings(1.0, "file:///store", {"NAME": "value"}, (b"key",), lambda: 1000), engine)

    for number, (line, successes, failures) in enumerate(((b"lost\n", 0, 1), (b"\n", 1, 1), (b"", 1, 2))):
        process.stdout.readline.return_value = line
        clock.now += 1
        await drills.step()
        request = msgspec.json.decode(process.stdin.write.call_args.args[0], type=Request)
        assert request == Request("file:///store", expected, 500, (b"key",), since_ms=1000 * number)
        status = drills.status()
        assert (status.successes, status.failures, bool(status.error)) == (successes, failures, line != b"\n")
    assert (status.succeeded_at, spawn.call_args.kwargs["env"]["NAME"]) == (2, "value")

    core.membership.voters.append("n2")
    await drills.step()
    assert drills.status().error == "", "another member reports on drills now"


def test_the_process_uses_its_whole_request_and_reports_its_errors(tmp_path: Path, monkeypatch) -> None:
    source, expected = make_backup(tmp_path)
    request = Request(source.store.url, expected, ENOUGH_BYTES, (b"key",), since_ms=7)
    monkeypatch.setattr(
        drill, "open_bucket", lambda _url, _variables, keys: {request.keys: source.bucket}[keys]
    )
    monkeypatch.setattr(drill, "new_losses", lambda _store, cluster, since_ms: f"{cluster} {since_ms}")
    assert drill._run(request) == f"{expected.cluster} 7"
    monkeypatch.setattr(drill, "problem_of", Mock(side_effect=["differs", RaftkvError("down"), MemoryError]))
    for words in ("differs", "down", "1024"):
        assert words in drill._run(request)
