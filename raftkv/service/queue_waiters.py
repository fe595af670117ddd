"""Wakes one waiting worker for each job that is ready.

Workers wait on the node that they are connected to. Waiting writes nothing, so a worker that disconnects
leaves nothing behind. A queue has one watcher on each node, however many workers wait.

Nothing is reserved for a worker that is woken: the log decides who gets which job. The node only counts the
claims that it has in flight, and wakes a further worker whenever more jobs than that are ready.

An open request does not prove that its worker is running. The process may be suspended, or a proxy may keep
the request open after the worker has exited. A job that is claimed for it would lose an attempt and a whole
TTL. So a worker that asks in a loop gets a job only while its request is *fresh*, that is, has just arrived.
Later it is *invited* instead: its request ends without a job, and it sends another one.

The longest waiter is woken first, unless the newest one is fresh. A busy queue therefore needs no
invitations, and a quiet one spreads its jobs over all workers.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from time import monotonic
from typing import Final

from raftkv.errors import Draining, RaftkvError
from raftkv.kv.machine import Machine
from raftkv.kv.queues import JobKeys, range_of
from raftkv.service.watch_feeds import Feed
from raftkv.service.watchers import TakeResult
from raftkv.service.watches import WAIT_S_MIN, AnyChange, Watches

RECHECK_S: Final = 1.0
FRESH_S: Final = 0.1  # A worker can stop unnoticed for about this long anyway, while its claim is committed.
INVITATION_S: Final = 0.5  # Other workers are invited if the job is still ready after this time.
# Each round invites this many times as many workers, so a job gets past 1,000 stopped ones in five rounds.
INVITATION_GROWTH: Final = 4


class QueueWaiters:
    """The workers that wait on this node, by queue."""

    def __init__(self, machine: Callable[[], Machine], watches: Watches) -> None:
        self._machine = machine
        self._watches = watches
        self._queues: dict[bytes, _Queue] = {}  # Each has at least one worker.

    @contextmanager
    def join(self, name: bytes, must_wake: Callable[[], bool], asked_at: float | None) -> Iterator[Worker]:
        """Registers a worker for the duration of its request. While it waits, `must_wake` is called every
        `RECHECK_S`. If that raises a RaftkvError, so does the wait.

        `asked_at` is when the request arrived, or None if the worker would not answer an invitation.
        """
        queue = self._queues.get(name)
        if queue is None:
            queue = self._queues[name] = _Queue(name, self._machine, self._watches)
        worker = Worker(queue, must_wake, asked_at)
        queue.active += 1
        try:
            yield worker
        finally:
            queue.active -= 1
            if queue.waiting:
                queue.dispatch_soon()
            elif not queue.active:
                del self._queues[name]
                queue.close()


class Worker:
    """One request for a job. Unless it is in `wait`, it counts as a claim in flight."""

    __slots__ = ("_asked_at", "_queue", "has_priority", "must_wake")

    def __init__(self, queue: _Queue, must_wake: Callable[[], bool], asked_at: float | None) -> None:
        self._queue = queue
        self._asked_at = asked_at
        self.must_wake = must_wake
        # Whether it may claim without waiting behind other workers: an invitation is unanswered, or nobody
        # waits.
        self.has_priority = len(queue.invitations) > queue.active or not queue.waiting

    @property
    def is_fresh(self) -> bool:
        return self._asked_at is not None and monotonic() - self._asked_at < FRESH_S

    @property
    def needs_invitation(self) -> bool:
        return self._asked_at is not None and not self.is_fresh

    @property
    def others_waiting(self) -> int:
        return len(self._queue.waiting)

    def sees_job(self) -> bool:
        """Whether any job is ready in this node's state."""
        return bool(self._queue.ready_jobs(1))

    async def wait(self, seconds: float, hangup: asyncio.Future[None]) -> None:
        """Returns when a job is ready for this worker, when the time is up, or when `hangup` completes.
        Raises Draining, and NoLeader if this node is cut off."""
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[RaftkvError | None] = loop.create_future()
        timer = loop.call_later(max(seconds, WAIT_S_MIN), self._wake)
        hangup.add_done_callback(self._wake)
        try:
            self._queue.add(self, woken)
            if (error := await woken) is not None:
                # Workers share the error, and a shared traceback would keep all their requests in memory.
                raise copy(error)
        finally:
            timer.cancel()
            hangup.remove_done_callback(self._wake)
            self._wake()

    def _wake(self, _hangup: object = None) -> None:
        self._queue.wake(self)


@dataclass(slots=True)
class _Invitation:
    """The latest round of invitations for one job."""

    workers: int
    is_overdue: bool = False


class _Queue:
    """The workers of one queue. It is also the `Watcher` of the queue's jobs and claims."""

    def __init__(self, name: bytes, machine: Callable[[], Machine], watches: Watches) -> None:
        self.active = 0  # the workers that are not waiting
        self.waiting: OrderedDict[Worker, asyncio.Future[RaftkvError | None]] = OrderedDict()
        self.invitations: dict[bytes, _Invitation] = {}  # by the number of the job
        # `Watcher` requires this: the revision up to which changes have been seen.
        self.position = 0
        self._name = name
        self._machine = machine
        self._watches = watches
        self._is_dispatch_due = False
        # Both start when the first worker has to wait.
        self._feed: Feed | None = None
        self._timer: asyncio.TimerHandle | None = None

    def ready_jobs(self, count_max: int) -> list[bytes]:
        machine = self._machine()
        return machine.ready_jobs.find(machine.items, self._name, count_max)

    def add(self, worker: Worker, woken: asyncio.Future[RaftkvError | None]) -> None:
        self.active -= 1
        self.waiting[worker] = woken
        self.dispatch_soon()
        if self._feed is None:
            folders = JobKeys(self._name)
            self._feed = self._watches.follow(
                self, (range_of(folders.job), range_of(folders.claim)), AnyChange()
            )
            self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._recheck)

    def wake(self, worker: Worker, error: RaftkvError | None = None) -> None:
        """Does nothing unless the worker is waiting."""
        woken = self.waiting.pop(worker, None)
        if woken is not None:
            self.active += 1
            if not woken.cancelled():
                woken.set_result(error)

    def dispatch_soon(self) -> None:
        """A dispatch reads up to one job for each worker. If each of the workers that come or go together ran
        its own, the work would be quadratic."""
        if not self._is_dispatch_due:
            self._is_dispatch_due = True
            asyncio.get_running_loop().call_soon(self.dispatch)

    def dispatch(self) -> None:
        self._is_dispatch_due = False
        if not self.waiting:
            self.invitations.clear()
            return
        if self._watches.closing:
            self.fail(Draining("this node is shutting down; try another node"))
            return
        try:
            ready = self.ready_jobs(self.active + len(self.invitations) + len(self.waiting))
        except RaftkvError as error:  # The node is loading a snapshot.
            self.fail(error.bare())
            return
        # An invitation ends when its job is claimed, because a proxy may send the answer to another node.
        self.invitations = {job: self.invitations[job] for job in ready if job in self.invitations}
        for job in ready[self.active :]:  # The claims in flight will get the oldest jobs.
            if self.waiting:
                self._offer(job)

    def _offer(self, job: bytes) -> None:
        oldest, newest = next(iter(self.waiting)), next(reversed(self.waiting))
        if newest.is_fresh:
            self.wake(newest)
        elif (invitation := self.invitations.get(job)) is not None:
            if invitation.is_overdue:
                self._invite(job, invitation.workers * INVITATION_GROWTH)
        elif oldest.needs_invitation:
            self._invite(job, 1)
        else:
            self.wake(oldest)

    def _invite(self, job: bytes, workers_max: int) -> None:
        invitation = self.invitations[job] = _Invitation(min(workers_max, len(self.waiting)))
        asyncio.get_running_loop().call_later(INVITATION_S, self._expire, invitation)
        for _ in range(invitation.workers):
            self.wake(next(iter(self.waiting)))

    def _expire(self, invitation: _Invitation) -> None:
        invitation.is_overdue = True
        self.dispatch_soon()

    def _recheck(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._recheck)
        for worker in list(self.waiting):
            try:
                if worker.must_wake():
                    self.wake(worker)
            except RaftkvError as error:
                self.wake(worker, error.bare())

    def close(self) -> None:
        if self._feed is not None and self._timer is not None:
            self._watches.leave(self._feed, self)
            self._timer.cancel()

    def take(self, *, last: bool) -> TakeResult:
        """Called when a job or a claim has changed. It reads the current state instead of the changes, so it
        needs no history."""
        self.position = self._machine().revision
        self.dispatch()
        return TakeResult.CAUGHT_UP

    def progress(self, revision: int) -> None:
        pass

    def fail(self, error: RaftkvError) -> None:
        for worker in list(self.waiting):
            self.wake(worker, error)
