"""Live configuration: a local copy of a prefix, which a watch keeps up to date.

Each revision replaces one immutable `Snapshot` with the next. So any thread may read a mirror, and
never sees part of a transaction.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing
from typing import Any, Final, Self

from raftkv.client.durations import Duration
from raftkv.client.iterators import LikeAsyncGenerator
from raftkv.client.lineage import Lineage
from raftkv.client.log_errors import log
from raftkv.client.responses import ClientError, Item, Unavailable, transient
from raftkv.client.retry import cause_of
from raftkv.client.transport.requests import Mixin, Requests
from raftkv.client.watching import OpenWatch, Update, follow, follow_across_clusters
from raftkv.system.clock import now_s
from raftkv.system.threads import FORKED, STALE_AFTER_FORK

RETRY_S: Final = 1.0  # The delay after a rejected watch. An invalid token, for example, may be replaced soon.
SILENCE_S: Final = 2.5  # how long `wait` stays with a silent node; doubled each time it runs out
SILENCE_S_MIN: Final = 0.5  # Without a minimum, a loop of short waits would keep reconnecting.

_REQUIRED: Final[Any] = object()

# For a value that is too large for a watch to deliver, only the Item with its metadata is kept.
_Values = dict[str, bytes | Item]


class Mirrors(Mixin):
    """The method of `Client` that mirrors a prefix."""

    def mirror(self, prefix: str, *, wait: bool = True) -> Mirror:
        """Returns a context manager that maintains a local copy of all keys with the given prefix.

        >>> written = await client.put("app/color", "red")
        >>> async with client.mirror("app/") as mirror:
        ...     print(mirror.current.text("color"))
        red

        On entry, the context manager waits for the initial load, and raises ClientError if it does not
        complete within the client timeout. With `wait=False`, it returns immediately. Check `ready` to find
        out whether the data has been loaded.
        """
        return Mirror(self._requests, prefix, wait=wait)


class Snapshot(Mapping[str, bytes]):
    """An immutable mapping of the keys and values under a prefix at a single `revision`. Keys are relative to
    the prefix.

    Large values are not copied. Their keys are included, but reading such a value raises ValueError.
    """

    __slots__ = ("_values", "revision")

    def __init__(self, revision: int, values: _Values) -> None:
        self.revision = revision
        self._values = values

    def __getitem__(self, key: str) -> bytes:
        value = self._values[key]
        if isinstance(value, Item):
            raise ValueError(
                f"{value.key!r} has a large value ({value.size} bytes, SHA-256 {value.sha256}), which a "
                "mirror does not copy; read it with `client.open`"
            )
        return value

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __reduce__(self) -> tuple[object, ...]:
        return Snapshot, (self.revision, self._values)

    def __repr__(self) -> str:
        return f"<Snapshot of {len(self)} keys at revision {self.revision}>"  # values may be secrets

    def text(self, key: str, default: str = _REQUIRED) -> str:
        """Returns the value decoded as UTF-8. Raises KeyError if the key is missing and no default is
        given."""
        return self[key].decode() if key in self or default is _REQUIRED else default

    def json(self, key: str, default: Any = _REQUIRED) -> Any:
        """Returns the value parsed as JSON. Raises KeyError if the key is missing and no default is given, or
        ValueError if the value is not valid JSON."""
        return json.loads(self[key]) if key in self or default is _REQUIRED else default


class Mirror:
    """A local copy of the keys under a prefix, returned by `Client.mirror`.

    If the cluster is unreachable or rejects the watch, the mirror retains its last snapshot and retries.
    `error` contains the cause of the failure, and is None during normal operation. After the mirror or its
    client is closed, `current` retains the last snapshot, but `ready` is false and `error` is set.

    A mirror is not updated in a forked child process. In the child, `current` remains as it was at the time
    of the fork, `error` is set, and methods that wait raise RuntimeError.
    """

    def __init__(self, requests: Requests, prefix: str, *, wait: bool) -> None:
        self.prefix = prefix
        self._requests = requests
        self._wait = wait

        # Only `_follow` assigns these. Other threads may read them.
        self._current: Snapshot | None = None  # None until the first listing is complete
        self._values: _Values = {}  # This is shared with `_current`, and replaced only if a value changes.
        self._last_contact_at = -math.inf  # the time of the latest update, by `now_s`
        self._error: Exception | None = None  # why the watch has failed since that update

        # The process that updates the mirror. It is set only inside the `with` block.
        self._pid: int | None = None
        self._warned_of_fork = False
        self._watch = OpenWatch()  # lets `wait` move the watch away from a silent node
        self._task: asyncio.Task[None] | None = None  # runs `_follow`; it stays set after the block
        self._updated = asyncio.Event()  # set, and replaced, whenever there is something for waiters to check

    @property
    def error(self) -> Exception | None:
        """The reason why the copy is not being updated, or None during normal operation."""
        if self._task is not None and self._task.cancelled():
            return RuntimeError("this mirror is closed")
        return self._fork_error() or self._error

    @property
    def ready(self) -> bool:
        """Whether the copy has been loaded and the mirror is running. It remains true during an outage."""
        is_running = self._task is not None and not self._task.done() and self._fork_error() is None
        return is_running and self._current is not None

    @property
    def current(self) -> Snapshot:
        """The most recent snapshot. For a consistent view, read related keys from the same snapshot. Raises
        Unavailable if the copy has not been loaded."""
        if self._current is None:
            self._check_not_forked()
            raise self._unavailable("has not been loaded yet")
        if not self._warned_of_fork and self._fork_error():
            self._warned_of_fork = True
            log.warning("read_after_fork prefix=%r reason=%s", self.prefix, STALE_AFTER_FORK)
        return self._current

    @property
    def age_s(self) -> float:
        """Seconds since the mirror last received a message. A healthy node sends one at least every 10
        seconds."""
        return now_s() - self._last_contact_at

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise RuntimeError("this Mirror has been used already; call `client.mirror` for each block")
        self._pid = os.getpid()
        self._task = asyncio.create_task(self._follow())
        self._task.add_done_callback(lambda _: self._notify())
        try:
            while self._wait and self._current is None:
                if self.error is not None:
                    raise self.error
                await self._wait_for_update()
        except BaseException:
            await self._stop()
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if self._fork_error() is None:
            await self._stop()

    async def wait(self, revision: int = 0, *, timeout_s: Duration | None = None) -> Snapshot:
        """Waits until the mirror is ready and has reached `revision`, and returns the current snapshot. To
        read your own write to a key under the prefix, pass the revision of that write. Raises Unavailable
        after `timeout_s`, which defaults to the client timeout."""
        self._check_not_forked()
        deadline = self._requests.deadline(timeout_s)
        half_s = (deadline - asyncio.get_running_loop().time()) / 2  # leaves time for another node
        silence_s = min(SILENCE_S, max(half_s, SILENCE_S_MIN))
        try:
            async with asyncio.timeout_at(deadline):
                while self._current is None or self._current.revision < revision:
                    if not await self._expect_update(silence_s):
                        silence_s *= 2
        except TimeoutError:
            self._watch.leave_if_stalled(now_s(), SILENCE_S)
            late = f"has not reached revision {revision}" if self.ready else "has not been loaded"
            raise self._unavailable(f"{late} in time") from self.error
        return self._current

    def updates(self) -> AsyncGenerator[Snapshot, None]:
        """Yields the current snapshot, followed by a new one whenever the values change, until the mirror is
        closed. A slow consumer skips to the most recent snapshot. Iteration can be resumed after a timeout or
        Ctrl-C. Raises RuntimeError if the mirror stops unexpectedly, for example because its client was
        closed."""
        return _Updates(self._next_snapshot, self._notify)

    async def _next_snapshot(self, reader: _Updates) -> Snapshot | None:
        """Waits for a snapshot whose values differ from those that the reader saw last. Returns None outside
        the mirror's `with` block, or if the reader is closed."""
        self._check_not_forked()
        while self._pid is not None and self._task and not self._task.cancelled() and not reader.is_closed:
            if self._current is not None and (reader.seen is None or reader.seen._values is not self._values):
                return self._current
            await self._wait_for_update()
        return None

    async def _follow(self) -> None:
        """Applies updates until the block ends. After a ClientError it resumes from the last snapshot."""

        def open_updates(after: int | None) -> AsyncGenerator[Update, None]:
            return follow(self._requests, self.prefix, after, self._watch)

        lineage = Lineage()
        while True:
            after = None if self._current is None else self._current.revision
            try:
                async with aclosing(follow_across_clusters(lineage, open_updates, after)) as updates:
                    async for update in updates:
                        self._apply(update)
            except ClientError as error:
                if self._error is None or cause_of(error) != cause_of(self._error):
                    log.warning("mirror_interrupted prefix=%r reason=%s", self.prefix, error)
                self._error = error
                self._notify()
                await asyncio.sleep(RETRY_S)
            except Exception as error:  # noqa: BLE001 (such as a closed client; readers find it in `error`)
                log.warning("mirror_stopped prefix=%r reason=%s", self.prefix, error)
                self._error = error
                return

    def _apply(self, update: Update) -> None:
        self._values = _values_after(self._values, update, self.prefix)
        self._current = Snapshot(update.revision, self._values)
        self._last_contact_at = now_s()
        self._error = None
        self._notify()

    def _notify(self) -> None:
        self._updated.set()
        self._updated = asyncio.Event()

    async def _wait_for_update(self) -> None:
        if self._task is None or self._task.done():
            raise RuntimeError("this Mirror is not running; use it inside its block") from self.error
        await self._updated.wait()

    async def _expect_update(self, silence_s: float) -> bool:
        """Returns False if no update comes in time. If the node has sent nothing at all, it may be frozen, so
        the watch moves to another one."""
        progress = self._watch.progress
        try:
            async with asyncio.timeout(silence_s):
                await self._wait_for_update()
        except TimeoutError:
            self._watch.leave_if_still_at(progress)
            return False
        return True

    async def _stop(self) -> None:
        assert self._task is not None
        self._task.cancel()
        await asyncio.wait([self._task])
        self._pid = None

    def _fork_error(self) -> RuntimeError | None:
        return None if self._pid in (None, os.getpid()) else RuntimeError(f"this mirror {FORKED}")

    def _check_not_forked(self) -> None:
        if error := self._fork_error():
            raise error

    def _unavailable(self, reason: str) -> Unavailable:
        detail = f"the mirror of {self.prefix!r} {reason}" + (f": {self.error}" if self.error else "")
        return Unavailable(transient("not_ready", detail))


class _Updates(LikeAsyncGenerator[Snapshot]):
    """The iterator of `Mirror.updates`. A real generator would be finished by its first cancellation."""

    def __init__(
        self, wait: Callable[[_Updates], Awaitable[Snapshot | None]], wake: Callable[[], None]
    ) -> None:
        self._wait = wait
        self._wake = wake
        self.seen: Snapshot | None = None
        self.is_closed = False

    async def asend(self, value: None) -> Snapshot:
        self.seen = await self._wait(self)
        if self.seen is None:
            raise StopAsyncIteration
        return self.seen

    async def aclose(self) -> None:
        self.is_closed = True
        self._wake()


def _values_after(before: _Values, update: Update, prefix: str) -> _Values:
    """Returns `before` itself if no value changes, so that `Mirror.updates` can compare by identity."""
    if not update.is_listing and not update.changes:
        return before
    values = {} if update.is_listing else dict(before)
    for change in update.changes:
        key = change.key[len(prefix) :]
        if change.item is None:
            values.pop(key, None)
        elif change.item.is_large:
            values[key] = change.item
        else:
            values[key] = change.value or b""
    return before if values == before else values
