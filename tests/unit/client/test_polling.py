"""The blocking client's loop skips needless polls, but never overlooks a socket for long."""

from __future__ import annotations

import asyncio
import selectors
import socket
from contextlib import closing

import pytest

from raftkv.client import loop_thread
from raftkv.client.loop_thread import POLL_S


@pytest.mark.parametrize(
    ("elapsed_s", "timeout", "polls"),
    [
        pytest.param([POLL_S / 2], 0, False, id="between two steps of a call"),
        pytest.param([POLL_S / 2], None, True, id="idle"),
        pytest.param([POLL_S / 2], 5, True, id="idle until a timer"),
        pytest.param([POLL_S], 0, True, id="after a slow callback"),
        pytest.param([POLL_S / 2, POLL_S], 0, True, id="always busy"),
        pytest.param([0], 0, True, id="frozen clock"),
        pytest.param([-1], 0, True, id="clock set back"),
    ],
)
def test_only_a_busy_loop_skips_a_poll(monkeypatch, elapsed_s, timeout, polls):
    one, other = socket.socketpair()
    with one, other, loop_thread._ThrottledSelector() as selector:
        selector.register(one, selectors.EVENT_WRITE)
        for now in (0, *elapsed_s):
            monkeypatch.setattr(loop_thread, "monotonic", lambda now=now: now)
            events = selector.select(timeout)
    assert bool(events) is polls


def test_the_default_loop_is_throttled(monkeypatch):
    default = asyncio.SelectorEventLoop()
    default.set_debug(False)
    monkeypatch.setattr(asyncio, "new_event_loop", lambda: default)
    with closing(loop_thread._new_loop()) as loop:
        assert isinstance(loop._selector, loop_thread._ThrottledSelector)
    assert default.is_closed()


@pytest.mark.parametrize("choice", ["class", "exception_handler", "task_factory", "debug"])
def test_the_loop_of_a_custom_policy_is_kept(monkeypatch, choice):
    class Custom(asyncio.SelectorEventLoop):
        pass

    with closing(Custom() if choice == "class" else asyncio.SelectorEventLoop()) as chosen:
        if choice != "class":
            getattr(chosen, f"set_{choice}")(print)
        monkeypatch.setattr(asyncio, "new_event_loop", lambda: chosen)
        assert loop_thread._new_loop() is chosen


def test_the_selector_of_a_custom_policy_is_kept(monkeypatch):
    with closing(asyncio.SelectorEventLoop(selectors.SelectSelector())) as chosen:
        monkeypatch.setattr(asyncio, "new_event_loop", lambda: chosen)
        assert loop_thread._new_loop() is chosen
