"""Interruptions of the Python client's locks and queues, with an in-process node."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

import pytest

from raftkv.client import SyncClient
from raftkv.client.loop_thread import LoopThread


@pytest.mark.team("jobs/")
def test_an_interrupt_does_not_leak_a_lock(client: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the client would renew the lock forever."""
    run = LoopThread.run

    def interrupted(thread: LoopThread, call: Coroutine[Any, Any, Any]) -> None:
        monkeypatch.undo()
        run(thread, call)
        raise KeyboardInterrupt

    monkeypatch.setattr(LoopThread, "run", interrupted)
    with pytest.raises(KeyboardInterrupt), client.lock("jobs"):
        pass
    assert client.lock_holder("jobs")["token"] is None
