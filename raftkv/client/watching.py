"""Watches. If a node fails, a watch continues on another one.

All nodes have the same history, so a watch needs to remember only the last revision that it has delivered. A
node sends one JSON message per line, and a field tells their kinds apart:

    items      a page of the initial listing
    ready      the end of that listing
    changes    everything that one revision did to the watched keys
    code       an error, which ends the stream

A message with only a `revision` reports progress. `Client.watch` yields single changes. `follow` yields whole
revisions, for mirrors and replicated objects, which must never show half of a transaction.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Final, Literal, Self

import aiohttp
import msgspec

from raftkv.client.coordination import WAIT_S
from raftkv.client.encoding import fields_of_key, fields_of_keys, item_of, key_of
from raftkv.client.responses import Compacted, Item, Problem, Unavailable, deadline_exceeded, integer_of
from raftkv.client.transport.connections import TRANSPORT_ERRORS, read_lines
from raftkv.client.transport.requests import ANSWER_SECONDS, TIMEOUT_SECONDS_MIN, Mixin, Query, Requests

log = logging.getLogger("raftkv.client")

SILENCE_S: Final = 25.0  # a healthy watch sends a message at least every 10 s
_NDJSON: Final = "application/x-ndjson"


@dataclass(frozen=True, slots=True)
class Change:
    """A change to one key. A delete has no `item`, and its `cause` is "deleted" or "expired". `previous` is
    set only if the watch requested it."""

    revision: int
    type: Literal["put", "delete"]
    key: str
    item: Item | None
    cause: str = ""
    previous: Item | None = None

    @property
    def value(self) -> bytes | None:
        """None for a delete, and for a large value: see `Item`."""
        return None if self.item is None else self.item.value


@dataclass(frozen=True, slots=True)
class Update:
    """Everything that happened to a prefix in one revision, which may be nothing. If `is_listing`, the
    changes are puts of all keys that exist, and replace whatever came before."""

    revision: int
    changes: Sequence[Change]
    is_listing: bool = False


@dataclass(frozen=True, slots=True)
class Progress:
    """How much of which stream has arrived."""

    response: aiohttp.ClientResponse
    received_bytes: int


class OpenWatch:
    """The stream that `follow` is reading. A frozen node looks like an idle one for SILENCE_S, so a caller
    that expects an update can make the watch move on sooner."""

    def __init__(self) -> None:
        self.response: aiohttp.ClientResponse | None = None  # None until the first stream is open
        self._stalled_at: Progress | None = None  # the `progress` at the latest timeout
        self._stalled_since = 0.0  # the time of the first timeout with that progress

    @property
    def progress(self) -> Progress | None:
        """Changes with every byte that arrives, so a long update on a slow link is not silence."""
        if self.response is None:
            return None
        return Progress(self.response, self.response.content.total_bytes)

    def leave_if_still_at(self, progress: Progress | None) -> None:
        """Closes the stream if nothing has arrived since `progress`. `follow` then tries the next node."""
        if self.response is not None and self.progress == progress:
            self.response.close()

    def leave_if_stalled(self, now: float, silence_s: float) -> None:
        """Call this when a wait for an update has timed out. One wait may be too short to judge the node, so
        the stream is closed once successive calls have seen no progress for `silence_s`."""
        if self.progress != self._stalled_at:
            self._stalled_at, self._stalled_since = self.progress, now
        elif now - self._stalled_since >= silence_s:
            self.leave_if_still_at(self._stalled_at)


@dataclass(frozen=True, slots=True)
class _Silence:
    """A period in which no call of `changed` got a response, on the event loop's clock."""

    since: float
    until: float


class Watching(Mixin):
    """The methods of `Client` that watch for changes."""

    _silence: _Silence | None = None  # None unless the latest call of `changed` got no response

    def watch(
        self,
        key: str | None = None,
        *,
        prefix: str | None = None,
        start: str | None = None,
        end: str | None = None,
        after: int | None = None,
        initial: bool = False,
        previous: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncIterator[Change]:
        """Yields each change after the revision `after`, by default from the start of the iteration. Changes
        arrive in order, each exactly once. If a node fails, the watch resumes on another one.

        >>> written = await client.put("app/colour", "red")
        >>> async for change in client.watch(prefix="app/", initial=True):
        ...     print(change.type, change.key, change.value)
        ...     break
        put app/colour b'red'

        `initial=True` first yields the items that exist, as puts at the store's revision. `previous=True`
        adds the item that each change replaced. Raises Compacted if the history no longer has all the
        changes: then start again. With `timeout_s`, raises Unavailable once no node has accepted the watch
        for that long. Without it, only a limit keeps a watch from starting: it raises Unavailable, which
        names the limit, after the client's timeout.
        """
        query: dict[str, str | int] = {**fields_of_keys(key=key, prefix=prefix, start=start, end=end)}
        if previous:
            query["previous"] = "true"
        position = _Position(after)
        return _Changes(lambda: _watch(self._requests, query, position, initial=initial, timeout_s=timeout_s))

    async def changed(self, prefix: str, *, after: int, timeout_s: float) -> bool:
        """Waits until a key with the prefix changes after the revision `after`. Returns False if no change is
        seen within `timeout_s`. Raises Compacted if the history no longer reaches back that far.

        If no node responds, it returns False at most a second late. It raises Unavailable instead if this
        client has never had a response, or once successive calls have had none for the client's timeout.

        >>> before = await client.revision()
        >>> written = await client.put("app/colour", "blue")
        >>> await client.changed("app/", after=before, timeout_s=5)
        True
        """
        clock = asyncio.get_running_loop().time
        until = clock() + timeout_s
        query: dict[str, str | int] = {**fields_of_key(prefix, "prefix"), "after": after, "limit": 1}
        while True:
            query["timeout"] = f"{max(TIMEOUT_SECONDS_MIN, min(WAIT_S, until - clock())):.3f}s"
            asked_at = clock()
            try:
                async with asyncio.timeout_at(max(until, asked_at) + ANSWER_SECONDS):
                    response = await self._requests.read("/v1/kv", query)
            except TimeoutError:
                self._tolerate_silence(asked_at, clock())
                return False
            self._silence = None
            if response.status != HTTPStatus.NOT_MODIFIED:
                return True
            if clock() >= until:
                return False

    def _tolerate_silence(self, since: float, until: float) -> None:
        """Records that a call of `changed` got no response, and raises Unavailable once that has lasted for
        the client's timeout. Silences of successive calls add up. So a loop of short calls survives the same
        outages as any other call, and learns of longer ones."""
        if self._silence is not None and since - self._silence.until < self._requests.timeout_s:
            since = min(since, self._silence.since)
        self._silence = _Silence(since, until)
        if until - since >= self._requests.timeout_s or not self._requests.has_reached_a_node:
            raise deadline_exceeded() from None

    async def revision(self) -> int:
        """Returns the revision of the store. It includes every write that was acknowledged before the call.

        >>> written = await client.put("hello", "world")
        >>> await client.revision() >= written.revision
        True
        """
        return integer_of((await self._requests.read("/v1/kv", {"limit": 1})).json(), "revision")


class _Changes:
    """Restarts the watch's generator after a cancellation, such as a timeout. A cancelled generator is
    finished, so the next call would otherwise look like the end of the watch."""

    def __init__(self, begin: Callable[[], AsyncGenerator[Change, None]]) -> None:
        self._begin = begin
        self._changes = begin()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        try:
            return await anext(self._changes)
        except asyncio.CancelledError:
            self._changes = self._begin()
            raise

    async def aclose(self) -> None:
        await self._changes.aclose()


@dataclass(slots=True)
class _Position:
    """What a watch has delivered.

    An initial listing that is interrupted starts again at a later revision. If a key was delivered before and
    is not listed again, it was deleted in between, and no node will report that. So the client does.
    """

    after: int | None  # All changes up to this revision are delivered. None until the watch has a start.
    has_started: bool = False  # whether a node has ever accepted the watch
    listed: set[str] = field(default_factory=set)  # the keys of the listing that is in progress
    listed_before: set[str] = field(default_factory=set)  # the keys of listings that were interrupted

    def restart_listing(self) -> None:
        self.listed_before |= self.listed
        self.listed.clear()

    def advance(self, revision: int) -> list[Change]:
        """Records a complete revision or listing. Returns the deletes that an interruption has hidden."""
        self.after = revision
        vanished = sorted(self.listed_before - self.listed)
        self.listed_before.clear()
        self.listed.clear()
        return [Change(revision, "delete", key, item=None, cause="deleted") for key in vanished]


async def _watch(
    requests: Requests, query: Query, position: _Position, *, initial: bool, timeout_s: float | None
) -> AsyncGenerator[Change, None]:
    """Yields the changes from one node after another. All progress is recorded in `position`, so that a new
    generator can continue where a cancelled one has stopped."""
    while True:
        parameters = dict(query)
        if position.after is not None:
            parameters["after"] = position.after
        elif initial:
            parameters["initial"] = "true"
        deadline = None if timeout_s is None else requests.deadline(timeout_s)
        try:
            response, origin = await requests.open(
                "/v1/watch", parameters, accept=_NDJSON, waits=True, deadline=deadline
            )
        except Unavailable as error:
            if timeout_s is not None or not position.has_started or not error.problem.retryable:
                raise
            # After an outage all watches return at once. That overload must not end those that have run.
            log.warning("watch_interrupted reason=%s", error)
            continue
        position.has_started = True
        if position.after is None and not initial:
            position.after = int(response.headers["Raftkv-Revision"])  # the watch starts at this revision
        position.restart_listing()
        async with response:
            async for message in _messages(response):
                if message.get("code") == "compacted":
                    raise Compacted(_problem(message))
                if "code" in message:  # for example an expired token; the next request sends the new one
                    break
                for change in _changes_in(message):
                    yield change
                if "items" in message:  # there may be more pages
                    position.listed.update(map(key_of, message["items"]))
                else:
                    for change in position.advance(message["revision"]):
                        yield change
        requests.nodes.skip_node(origin)


async def follow(
    requests: Requests, prefix: str, after: int | None, watch: OpenWatch | None = None
) -> AsyncGenerator[Update, None]:
    """Yields complete revisions after `after`, and fails over between nodes. Starts with a listing if `after`
    is None, and yields another one whenever the history no longer reaches back far enough.

    Raises ClientError if the watch is rejected, or no node accepts it within the client's timeout.
    """
    while True:
        query: dict[str, str | int] = {**fields_of_key(prefix, "prefix"), "initial": "true"}
        if after is not None:
            query["after"] = after
        response, origin = await requests.open(
            "/v1/watch", query, accept=_NDJSON, waits=True, deadline=requests.deadline()
        )
        if watch is not None:
            watch.response = response
        changes: list[Change] = []
        async with response:
            if after is not None:
                # This reports the reconnection now, because the node may say nothing for 10 s.
                yield Update(after, changes=())
            async for message in _messages(response):
                if "code" in message:  # the next request gets a listing, or the error
                    break
                changes += _changes_in(message)
                if "items" not in message:  # a listing may have more pages, and ends with `ready`
                    after = message["revision"]
                    yield Update(message["revision"], changes, is_listing="ready" in message)
                    changes = []
        requests.nodes.skip_node(origin)


async def _messages(response: aiohttp.ClientResponse) -> AsyncIterator[dict[str, Any]]:
    """Yields messages until the stream ends in any way."""
    with suppress(*TRANSPORT_ERRORS):
        async for line in read_lines(response, SILENCE_S, bytes_max=math.inf):
            yield msgspec.json.decode(line)


def _changes_in(message: Mapping[str, Any]) -> list[Change]:
    revision = message["revision"]
    changes = [Change(revision, "put", key_of(item), item_of(item)) for item in message.get("items", ())]
    for change in message.get("changes", ()):
        previous = change.get("previous")
        changes.append(
            Change(
                revision=revision,
                type=change["type"],
                key=key_of(change),
                item=item_of(change) if change["type"] == "put" else None,
                cause=change.get("cause", ""),
                previous=None if previous is None else item_of(previous),
            )
        )
    return changes


def _problem(message: Mapping[str, Any]) -> Problem:
    detail = str(message.get("detail", ""))
    return Problem(
        HTTPStatus.GONE.value, str(message["code"]), detail, "not_applied", retryable=False, fields=message
    )
