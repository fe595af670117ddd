"""The calls of one process, from the moment they are made until they have their results. No I/O.

A call waits in the queue, then in the batch that is being appended to the log as one entry, and is then
applied. The call of a hook can leave earlier: if another process appends a call with the same origin, that
one counts for both.

A call gets its result once the calls of the hooks that it ran here have been applied too, so that its caller
sees their effects. Results stay in the order of the log.
"""

from __future__ import annotations

from _thread import RLock
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftkv.objects.calls import Call
from raftkv.objects.log import NO_SEGMENT, Entry, new_token
from raftkv.objects.pysyncobj_adapter import DISCARDED, QUEUE_FULL, UNKNOWN_OUTCOME, CallFailed

ORIGIN_BYTES: Final = 300  # what an origin adds to the request of an append


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A call that has not been applied yet. Only the call of a hook has an `origin`."""

    encoded: bytes
    call: Call
    origin: str | None


@dataclass(frozen=True, slots=True)
class Applied:
    """What a call has returned or raised, and the origins of the calls that its hooks have made here."""

    result: object
    error: Exception | None
    origins: Sequence[str]


@dataclass(slots=True)
class CallBatch:
    """The calls that are being appended. It is finished when none is left."""

    calls: list[Outgoing] = field(default_factory=list)
    token: str = field(default_factory=new_token)  # identifies its entry
    segment: int = NO_SEGMENT  # The latest append went to this segment; see `Outbox.skip_to`.


class Outbox:
    """Holds each call until it has a result or has failed.

    `add` may be called on any thread, and everything else only on the replica's event loop.
    """

    def __init__(self, queued_max: int, wake_appender: Callable[[], object]) -> None:
        self._batch = CallBatch()
        self._queued_max = queued_max
        self._wake_appender = wake_appender
        self._queue: deque[Outgoing] = deque()
        # The hooks' calls in the queue and the batch, by origin. One that is missing here must not be sent.
        self._unapplied: dict[str, Outgoing] = {}
        self._results: deque[tuple[Call, Applied]] = deque()  # the first one waits for the call of a hook
        self._why_closed: str | None = None  # None until `close`
        # The lock keeps `add` from queuing a call after `close` has failed the queued ones. It comes from
        # `_thread`, because gevent's monkey patching does not replace that kind.
        self._lock = RLock()

    @property
    def is_empty(self) -> bool:
        return not self._queue and not self._batch.calls

    def add(self, outgoing: Outgoing) -> None:
        """Queues the call, or fails it if the queue is full or closed."""
        with self._lock:
            queued = len(self._queue)
            if self._why_closed is None and queued < self._queued_max:
                self._queue.append(outgoing)
                if outgoing.origin is not None:
                    self._unapplied[outgoing.origin] = outgoing
                if len(self._queue) <= 1:  # otherwise the appending task has been woken already
                    self._wake_appender()
                return
        if self._why_closed is None:
            outgoing.call.fail(
                CallFailed(
                    QUEUE_FULL,
                    f"{queued} calls are already waiting for the cluster; wait for some results before you "
                    "make more",
                )
            )
        else:
            outgoing.call.fail(CallFailed(DISCARDED, self._why_closed))

    def next_batch(self, bytes_max: int, origins_max: int) -> CallBatch:
        """Moves calls from the queue to a new batch. Its first call may exceed the limits."""
        self._batch = batch = CallBatch()
        size = origins = 0
        while self._queue:
            outgoing = self._queue[0]
            if self._must_send(outgoing):
                size += len(outgoing.encoded) + len(b"\n")
                if outgoing.origin is not None:
                    size += ORIGIN_BYTES
                    origins += 1
                if batch.calls and (size > bytes_max or origins > origins_max):
                    break
                batch.calls.append(outgoing)
            self._queue.popleft()
        return batch

    def is_own(self, entry: Entry) -> bool:
        """Returns whether the entry was made from the current batch."""
        return entry.token == self._batch.token

    def call_at(self, entry: Entry, number: int) -> Call | None:
        """Returns this process's future for call `number` of the entry, if it has one."""
        if number in entry.origins:
            own = self.call_with(entry.origins[number])
            return None if own is None else own.call
        if not self.is_own(entry):
            return None
        # The batch is empty if its calls were failed before their entry arrived.
        return self._batch.calls[number].call if self._batch.calls else None

    def call_with(self, origin: str) -> Outgoing | None:
        """Returns this process's unapplied call with that origin."""
        return self._unapplied.get(origin)

    def call_applied(self, call: Call, origin: str | None, applied: Applied) -> None:
        if origin is not None:
            del self._unapplied[origin]
        self._results.append((call, applied))
        self._deliver_results()

    def entry_applied(self, entry: Entry) -> None:
        """Removes the entry's calls from the batch, whichever process has appended them."""
        if self.is_own(entry):
            self._batch.calls = []
        elif entry.origins:
            self._batch.calls = list(filter(self._must_send, self._batch.calls))

    def fail_batch(self, code: int, detail: str) -> None:
        calls, self._batch.calls = self._batch.calls, []
        for outgoing in calls:
            if outgoing.origin is not None:
                del self._unapplied[outgoing.origin]
            outgoing.call.fail(CallFailed(code, detail))
        self._deliver_results()

    def skip_to(self, segment: int) -> None:
        """Fails the calls that may be in the log before `segment`, which this process will never see, because
        a checkpoint has replaced it. Any process may have appended the call of a hook there."""
        detail = "this process fell behind a checkpoint, which may include the call"
        if NO_SEGMENT < self._batch.segment < segment:
            self.fail_batch(UNKNOWN_OUTCOME, detail)
        self._fail_calls_of_hooks(detail)

    def close(self, reason: str) -> None:
        """Fails all calls that have not been applied, and all later ones."""
        with self._lock:
            self._why_closed = reason
        self._fail_calls_of_hooks(reason)
        self.fail_batch(UNKNOWN_OUTCOME, reason)
        while self._queue:
            self._queue.popleft().call.fail(CallFailed(DISCARDED, reason))

    def _fail_calls_of_hooks(self, detail: str) -> None:
        calls, self._unapplied = self._unapplied.values(), {}
        self._batch.calls = list(filter(self._must_send, self._batch.calls))
        self._deliver_results()
        for outgoing in calls:
            outgoing.call.fail(CallFailed(UNKNOWN_OUTCOME, detail))

    def _must_send(self, outgoing: Outgoing) -> bool:
        """Returns whether the call must still be sent, since no other process has appended its duplicate."""
        return outgoing.origin is None or self._unapplied.get(outgoing.origin) is outgoing

    def _deliver_results(self) -> None:
        """Completes the applied calls in order, up to the first whose hooks have unapplied calls."""
        while self._results:
            call, applied = self._results[0]
            if any(origin in self._unapplied for origin in reversed(applied.origins)):
                return
            self._results.popleft()
            if applied.error is None:
                call.complete(applied.result)
            else:
                call.fail(applied.error)
