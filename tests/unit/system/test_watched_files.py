"""Tests for reloading keys from a file while a node runs. For certificates, see `test_credentials.py`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftkv.config.secrets import read_secrets
from raftkv.system.watched_files import Keys, Watcher

OLD, NEW = b"the old secret of it", b"the new secret of it"


def test_new_keys_are_loaded_and_invalid_ones_are_ignored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "secret"
    path.write_bytes(OLD)
    keys = Keys("secret", path, (OLD,), lambda path: read_secrets(path, {})[0])
    updates: list[tuple[bytes, ...]] = []
    keys.subscribe(updates.append)

    def poll_twice() -> None:
        """A change takes effect on the second poll."""
        for _ in range(2):
            outcome = keys.poll()
            if outcome is not None:
                keys.take(outcome)

    poll_twice()  # The file may have changed since startup read it.
    assert (keys.current, updates) == ((OLD,), [])
    path.write_bytes(b"short")
    poll_twice()
    assert (keys.current, updates) == ((OLD,), [])
    assert "has 5 bytes" in keys.problem
    assert "keys_reload_failed use=secret" in caplog.text
    path.write_bytes(NEW + b"\n" + OLD)
    poll_twice()
    assert (keys.current, updates, keys.problem) == ((NEW, OLD), [(NEW, OLD)], "")
    assert NEW.decode() not in caplog.text


async def test_polling_continues_after_a_file_disappears() -> None:
    class Files:
        def __init__(self) -> None:
            self.loaded: asyncio.Queue[Any] = asyncio.Queue()
            self.polls = 0

        def poll(self, *, at_once: bool = False) -> Any:
            self.polls += 1
            if self.polls == 1:
                raise FileNotFoundError("node.pem")
            return "new"

        def take(self, outcome: Any) -> None:
            self.loaded.put_nowait(outcome)

        def warn_if_due(self, now_s: float) -> None: ...

    files = Files()
    watcher = Watcher([files], poll_seconds=0.001)
    watcher.start()
    async with asyncio.timeout(20):
        assert "node.pem" in str(await files.loaded.get())
        assert await files.loaded.get() == "new"
    watcher.stop()
