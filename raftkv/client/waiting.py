"""Callbacks through which the command line learns why a call is still waiting. They are not public.

A callback hears from every client of the process, because one command may create several. It runs on
the client's event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raftkv.client.responses import Problem


class Callbacks:
    def __init__(self) -> None:
        self._callbacks: list[Callable[[Problem], None]] = []

    @contextmanager
    def calling(self, callback: Callable[[Problem], None]) -> Iterator[None]:
        self._callbacks.append(callback)
        try:
            yield
        finally:
            self._callbacks.remove(callback)

    def notify(self, problem: Problem) -> None:
        for callback in tuple(self._callbacks):
            callback(problem)


on_retry: Final = Callbacks()  # An attempt has failed, and another will follow.
