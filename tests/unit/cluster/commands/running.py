"""Runs a command in this process, optionally against a scripted node."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from click.testing import CliRunner, Result

from cluster.cli import cli
from tests.unit.fake_node import FakeNode, Request, Word


@contextmanager
def node(*script: Word | Callable[[Request], Word]) -> Iterator[FakeNode]:
    """Runs a fake node on its own event loop, because the CLI under test blocks this thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    fake = FakeNode(*script)
    asyncio.run_coroutine_threadsafe(fake.__aenter__(), loop).result()
    try:
        yield fake
    finally:
        asyncio.run_coroutine_threadsafe(_finish(fake), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


async def _finish(fake: FakeNode) -> None:
    await fake.stop()
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


def run(*arguments: str, stdin: bytes | None = None) -> Result:
    return CliRunner().invoke(cli, arguments, input=stdin, catch_exceptions=False)


def run_against(fake: FakeNode, *arguments: str, stdin: bytes | None = None, timeout: str = "100") -> Result:
    """Pass a short `timeout` only if the command is meant to reach it."""
    return run(*arguments, "--endpoints", fake.url, "--timeout", timeout, stdin=stdin)


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes stdin and stdout a terminal, for commands that prompt or draw."""
    monkeypatch.setattr(sys.stdin.__class__, "isatty", lambda _: True, raising=False)
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True, raising=False)
