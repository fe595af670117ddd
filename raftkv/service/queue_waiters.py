"""Wakes one waiting worker for each job that is ready.

Workers wait on the node that they are connected to, first come, first served. Waiting writes nothing, so a
worker that disconnects leaves nothing behind. A queue has one watcher and one timer on each node, however
many workers wait.

Nothing is reserved for a worker that is woken: the log decides who gets which job. A worker takes a job with
a write called a *claim*. The node only counts the claims that it has in flight, and wakes a further worker
whenever more jobs than that are ready.

The process of a waiting worker may be suspended. Giving it a job would then waste one of the job's limited
attempts. So a worker can be *invited* instead: its request ends without a job, and it proves that it is
running by sending another request. Until that arrives, or for at most `INVITATION_S`, the invitation counts
as a claim in flight, so no other worker is woken for the job.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from typing import Final

from raftkv.errors import Draining, RaftkvError
from raftkv.kv.machine import Machine
from raftkv.kv.operations.queues import next_attempt
from raftkv.kv.queues import JobKeys, range_of
from raftkv.service.watch_feeds import Feed
from raftkv.service.watchers import TakeResult
from raftkv.service.watches import WAIT_S_MIN, AnyChange, Watches

RECHECK_S: Final = 1.0
INVITATION_S: Final = 0.5


class QueueWaiters:
    """The workers that wait on this node, by queue."""

    def __init__(self, machine: Callable[[], Machine], watches: Watches) -> None:
        self._machine = machine
        self._watches = watches
        self._queues: dict[bytes, _Queue] = {}  # Each has at least one worker.

    @contextmanager
    def join(self, name: bytes, must_wake: Callable[[], bool]) -> Iterator[Worker]:
        """Registers a worker for the duration of its request. While it waits, `must_wake` is called every
        `RECHECK_S`. If that raises a RaftkvError, so does the wait."""
        queue = self._queues.get(name)
        if queue is None:
            queue = self._queues[name] = _Queue(name, self._machine, self._watches)
        worker = Worker(queue, must_wake)
        if queue.invitations:
            queue.invitations.popitem()[1].cancel()
        else:
            queue.active += 1
        try:
            yield worker
        finally:
            if worker.is_invited:
                loop, invitation = asyncio.get_running_loop(), object()
                queue.invitations[invitation] = loop.call_later(INVITATION_S, self._expire, name, invitation)
            else:
                self._leave(name)

    def _expire(self, name: bytes, invitation: object) -> None:
        del self._queues[name].invitations[invitation]
        self._leave(name)

    def _leave(self, name: bytes) -> None:
        queue = self._queues[name]
        queue.active -= 1
        queue.dispatch()
        if not queue.active and not queue.waiting:
            del self._queues[name]
            queue.close()


class Worker:
    """One request for a job. Unless it is in `wait`, it counts as a claim in flight."""

    __slots__ = ("_queue", "has_priority", "is_invited", "must_wake")

    def __init__(self, queue: _Queue, must_wake: Callable[[], bool]) -> None:
        self._queue = queue
        self.must_wake = must_wake
        # Whether it may claim without waiting behind other workers: it answers an invitation, or nobody
        # waits.
        self.has_priority = bool(queue.invitations) or not queue.waiting
        self.is_invited = False  # The request sets this before it leaves `join`.

    @property
    def others_waiting(self) -> int:
        return len(self._queue.waiting)

    def sees_job(self) -> bool:
        """Whether any job is ready in this node's state."""
        return self._queue.count_ready(1) > 0

    def may_get_attempt(self, attempt: int) -> bool:
        """Whether one of the jobs that are about to be claimed would get this attempt number."""
        return attempt in self._queue.next_attempts()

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


class _Queue:
    """The workers of one queue. It is also the `Watcher` of the queue's jobs and claims."""

    def __init__(self, name: bytes, machine: Callable[[], Machine], watches: Watches) -> None:
        self.active = 0  # the workers that are not waiting
        self.waiting: OrderedDict[Worker, asyncio.Future[RaftkvError | None]] = OrderedDict()
        self.invitations: dict[object, asyncio.TimerHandle] = {}  # They count as `active`.
        # `Watcher` requires this: the revision up to which changes have been seen.
        self.position = 0
        self._name = name
        self._machine = machine
        self._watches = watches
        # Both start when the first worker has to wait.
        self._feed: Feed | None = None
        self._timer: asyncio.TimerHandle | None = None

    def count_ready(self, count_max: int) -> int:
        machine = self._machine()
        return len(machine.ready_jobs.find(machine.items, self._name, count_max))

    def next_attempts(self) -> list[int]:
        """Returns the attempt numbers that the claims in flight will get."""
        machine = self._machine()
        numbers = machine.ready_jobs.find(machine.items, self._name, self.active)
        return [next_attempt(machine, JobKeys(self._name, number)) for number in numbers]

    def add(self, worker: Worker, woken: asyncio.Future[RaftkvError | None]) -> None:
        self.active -= 1
        self.waiting[worker] = woken
        self.dispatch()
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

    def dispatch(self) -> None:
        if not self.waiting:
            return
        if self._watches.closing:
            self.fail(Draining("this node is shutting down; try another node"))
            return
        try:
            ready = self.count_ready(self.active + len(self.waiting))
        except RaftkvError as error:  # The node is loading a snapshot.
            self.fail(error.bare())
            return
        while self.active < ready:
            self.wake(next(iter(self.waiting)))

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
