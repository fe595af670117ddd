"""The iterator of listings and watches, which neither a timeout nor an error ends.

An exception finishes an asynchronous generator. So after `asyncio.wait_for(anext(items), 1)` has timed out
once, a listing would look complete. Here a separate task reads the generator, and continues if the caller is
cancelled. Each read, called a *step*, creates a task, so the generator yields whole pages rather than single
items.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import suppress
from types import AsyncGeneratorType
from typing import Any, TypeAlias, TypeVar, cast

from raftkv.system.futures import retrieve_error

T = TypeVar("T")

Pages: TypeAlias = AsyncGenerator[Sequence[T], None]


class LastPage(list[T]):
    """A page that is known to be the last. That saves a step, and for a `SyncClient` also two thread
    switches."""


class LikeAsyncGenerator(AsyncGenerator[T, None]):
    """Reports itself as a native generator, because frameworks recognize a stream by that concrete type."""

    @property  # type: ignore[misc]  # `isinstance` reads it, and nobody assigns it
    def __class__(self) -> type:
        return AsyncGeneratorType

    async def athrow(self, kind: Any, error: Any = None, trace: Any = None) -> T:
        await self.aclose()
        raise kind if error is None else error


class PagedIterator(LikeAsyncGenerator[T]):
    """Yields the items of `pages()`. Closing or dropping it cancels the request that is in progress.

    If the generator fails, or its event loop shuts down, the next read calls `pages` again. So that function
    must keep its position outside of the generator, or else raise an error."""

    def __init__(self, pages: Callable[[], Pages[T]]) -> None:
        # The task that fetches the next page. It is kept until a caller has taken its result.
        self._step: asyncio.Task[Sequence[T] | None] | None = None
        self._resume = pages
        self._pages = pages()
        self._ready: deque[T] = deque()
        self._is_closed = False
        self._has_last_page = False

    async def asend(self, value: None = None) -> T:
        try:
            while not self._is_closed:
                if self._ready:
                    return self._ready.popleft()
                if self._has_last_page:
                    break
                if self._step is None:
                    if cast("AsyncGeneratorType[Any, None]", self._pages).ag_frame is None:
                        self._pages = self._resume()
                    self._step = asyncio.create_task(_next_page(self._pages))
                    self._step.add_done_callback(retrieve_error)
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
        self._step = None
        if not step.cancelled():
            page = step.result()
            self._is_closed = page is None
            self._has_last_page = isinstance(page, LastPage)
            self._ready += page or ()

    async def _caller_cancelled(self) -> None:
        """Runs when the reader is cancelled. A subclass may override it to cancel the step too."""

    async def _cancel_step(self) -> None:
        if self._step is not None and self._step.cancel():
            await asyncio.wait([self._step])


def take_ready(items: AsyncIterator[T]) -> Sequence[T]:
    """Removes and returns the rest of the current page, which is much cheaper than awaiting each item."""
    if not isinstance(items, PagedIterator):
        return ()
    ready, items._ready = items._ready, deque()
    return ready


def has_last_page(items: AsyncIterator[T]) -> bool:
    """Whether it is known that nothing follows the current page."""
    return isinstance(items, PagedIterator) and items._has_last_page


async def _next_page(pages: Pages[T]) -> Sequence[T] | None:
    async for page in pages:
        if isinstance(page, LastPage):
            await pages.aclose()
        if page:
            return page
    return None
