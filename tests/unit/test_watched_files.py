"""Keys from a file that changes while a node runs. For certificates see `test_credentials.py`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftkv.config.load import read_secrets
from raftkv.system.watched_files import Keys, Watcher

OLD, NEW = b"the old secret of it", b"the new secret of it"


def test_new_keys_are_loaded_and_invalid_ones_are_ignored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "secret"
    path.write_bytes(OLD)
    keys = Keys("secret", path, (OLD,), lambda path: read_secrets(path, {})[0])
    told: list[tuple[bytes, ...]] = []
    keys.on_change.append(told.append)

    def look_twice() -> None:
        """As a change needs it."""
        for _ in range(2):
            outcome = keys.look()
            if outcome is not None:
                keys.take(outcome)

    look_twice()  # the file may have changed since the start has read it
    assert (keys.current, told) == ((OLD,), [])
    path.write_bytes(b"short")
    look_twice()
    assert (keys.current, told) == ((OLD,), [])
    assert "has 5 bytes" in keys.problem
    assert "keys_reload_failed use=secret" in caplog.text
    path.write_bytes(NEW + b"\n" + OLD)
    look_twice()
    assert (keys.current, told, keys.problem) == ((NEW, OLD), [(NEW, OLD)], "")
    assert NEW.decode() not in caplog.text


async def test_polling_continues_after_a_file_disappears() -> None:
    class Files:
        def __init__(self) -> None:
            self.taken: asyncio.Queue[Any] = asyncio.Queue()
            self.looks = 0

        def look(self, *, at_once: bool = False) -> Any:
            self.looks += 1
            if self.looks == 1:
                raise FileNotFoundError("node.pem")
            return "new"

        def take(self, outcome: Any) -> None:
            self.taken.put_nowait(outcome)

        def remind(self, now_s: float) -> None: ...

    files = Files()
    watcher = Watcher([files], look_seconds=0.001)
    watcher.start()
    async with asyncio.timeout(20):
        assert "node.pem" in str(await files.taken.get())
        assert await files.taken.get() == "new"
    watcher.stop()
