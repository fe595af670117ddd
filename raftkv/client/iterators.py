"""The iterator of listings and watches, which a timeout does not end.

A cancellation finishes an asynchronous generator. So after `asyncio.wait_for(anext(items), 1)` has timed out
once, a listing would look complete. Here a task of its own reads the generator, and goes on if the caller is
cancelled. The generator yields whole pages, since each step costs a task.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, TypeAlias, TypeVar

T = TypeVar("T")

Pages: TypeAlias = AsyncGenerator[Sequence[T], None]


class PagedIterator(AsyncGenerator[T, None]):
    """Yields the items of `pages`. Closing or dropping it cancels the request that is in progress."""

    def __init__(self, pages: Pages[T]) -> None:
        self._step: asyncio.Task[Sequence[T] | None] | None = None  # until a caller has taken its result
        self._pages = pages
        self._ready: deque[T] = deque()
        self._is_closed = False

    async def asend(self, value: None = None) -> T:
        try:
            while not self._is_closed:
                if self._ready:
                    return self._ready.popleft()
                if self._step is None:
                    self._step = asyncio.create_task(_next_page(self._pages))
                    self._step.add_done_callback(_mark_error_as_seen)
                if self._step.done():
                    self._finish(self._step)
                else:
                    await asyncio.wait([self._step])
            raise StopAsyncIteration
        except asyncio.CancelledError:
            await self._caller_cancelled()
            raise
        finally:
            del self  # A cancelled task keeps its traceback, which must not keep the request open.

    __anext__ = asend

    async def athrow(self, kind: Any, error: Any = None, trace: Any = None) -> T:
        await self.aclose()
        raise kind if error is None else error

    async def aclose(self) -> None:
        self._is_closed = True
        await self._cancel_step()
        await self._pages.aclose()

    def __del__(self) -> None:
        if self._step is not None:
            with suppress(RuntimeError):  # Its loop is closed.
                self._step.get_loop().call_soon_threadsafe(self._step.cancel)

    def _finish(self, step: asyncio.Task[Sequence[T] | None]) -> None:
        """Takes the step's page, or raises its error."""
        self._step = page = None
        try:
            page = None if step.cancelled() else step.result()
        finally:
            if page is None:
                self._pages_ended(was_cancelled=step.cancelled())
        self._ready += page or ()

    def _pages_ended(self, *, was_cancelled: bool) -> None:
        self._is_closed = True
        if was_cancelled:
            raise RuntimeError("the listing is incomplete, because its event loop was shut down")

    async def _caller_cancelled(self) -> None:
        """A subclass may cancel the step too."""

    async def _cancel_step(self) -> None:
        if self._step is not None and self._step.cancel():
            await asyncio.wait([self._step])


async def _next_page(pages: AsyncIterator[Sequence[T]]) -> Sequence[T] | None:
    async for page in pages:
        if page:
            return page
    return None


def _mark_error_as_seen(step: asyncio.Task[Any]) -> None:
    """Keeps asyncio from logging the error of an iterator that nobody reads any more."""
    if not step.cancelled():
        step.exception()
