"""Runs slow hashes in one thread, in a bounded queue with a share for each client.

After each wrong secret, all clients whose last secret was wrong wait for nine times as long as that check
took. All guessing together therefore uses about a tenth of a core. A client's first guess is not throttled.

Nobody is authenticated yet, so a `client` is any string that tells clients apart, such as an address together
with a token's id. Behind a proxy, one such client may be hundreds of programs that start at once. Two rules
keep those programs from blocking each other:

- A secret that a node has generated can't be guessed, and its hash takes microseconds. It skips the queue.
- A client's concurrent checks of the same password are one job. So programs that retry an old password hold
  one place in the queue, and those with the new password need only one more. Results are not cached: if the
  right password got a fast response, an attacker could treat every slow response as a wrong guess without
  waiting for it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any, TypeVar

from raftkv.access.secret import RANDOM_SECRET_COST, completed, hashed, is_secret_of, token_of
from raftkv.budget import Budget
from raftkv.errors import Overloaded
from raftkv.kv.tokens import Token, User
from raftkv.system.futures import retrieve_error
from raftkv.system.threads import DaemonExecutor

T = TypeVar("T")

FAILED_MAX = 4_096  # clients that are tracked for presenting a wrong secret
PENALTY_FACTOR = 9  # the penalty, as a multiple of the time that a wrong secret took
WAITING_MAX = 64  # tokens that wait for the scrypt thread: about 3 s of work
SIGNATURES_PER_HASH = 16  # This many checks of a signature count as one slow hash, and take less time.


class _Job:
    """An entry in the queue for the scrypt thread. Until it starts, it can be evicted from a full queue in
    favor of a client with fewer jobs."""

    # `Budget` evicts idle holders first. A job is never idle.
    is_idle = False

    def __init__(self) -> None:
        self.started = asyncio.get_running_loop().create_future()

    def evict(self) -> bool:
        if self.started.done():
            return False
        self.started.set_exception(
            Overloaded(f"{WAITING_MAX} tokens are waiting for verification; try again shortly")
        )
        return True


class Hasher:
    """Runs scrypt in one executor thread. Clients share its queue slots fairly (`raftkv/budget.py`), and the
    client with the fewest jobs goes next, so one that guesses secrets can't lock others out. Call `close` on
    shutdown."""

    def __init__(self) -> None:
        self._executor = DaemonExecutor(1, "raftkv-token")
        self._slots = Budget(WAITING_MAX * SIGNATURES_PER_HASH)
        self._queue: dict[_Job, str] = {}  # maps each job to its client, oldest first
        self._running: _Job | None = None  # It stays in the queue until it has ended.
        self._failed: dict[str, None] = {}  # clients whose last secret was wrong, the oldest first
        # The number of active penalties; `_failed` clients are throttled while there is any.
        self._penalties = 0
        # The checks in progress, keyed by their arguments.
        self._password_checks: dict[object, asyncio.Task[Any]] = {}

    async def hash(self, secret: bytes, token: Token, client: str = "") -> bytes:
        """Hashes the secret with the token's salt and cost. Raises Overloaded."""
        if token.cost == RANDOM_SECRET_COST:
            return hashed(secret, token.salt, token.cost)
        return await self.run(lambda: hashed(secret, token.salt, token.cost), client)

    async def verify(self, secret: bytes, token: Token, client: str = "") -> bool:
        """Returns whether the secret is the token's. Raises Overloaded."""
        if token.cost == RANDOM_SECRET_COST:
            return is_secret_of(secret, token)
        return await self._attempt(lambda: is_secret_of(secret, token), client)

    async def sign_in(self, user: User, password: str, client: str) -> str | None:
        """Returns the user's token, or None if the password is wrong. Raises Overloaded."""
        return await self._check_password(token_of, user, password, client)

    async def complete(self, user: User, password: str, client: str) -> User | None:
        """Derives a secret for a user that was imported from etcd, or returns None if the password is wrong.
        Raises Overloaded."""
        return await self._check_password(completed, user, password, client)

    async def check_signature(self, job: Callable[[], T], client: str) -> T:
        """Like `run`, for a job that is much faster than a slow hash."""
        return await self.run(job, client, size=1)

    async def _check_password(
        self, check: Callable[[User, str], T], user: User, password: str, client: str
    ) -> T:
        key = (check, user, password, client)
        task: asyncio.Task[T] | None = self._password_checks.get(key)
        if task is None:
            task = asyncio.create_task(self._attempt(lambda: check(user, password), client))
            self._password_checks[key] = task
            task.add_done_callback(lambda task: self._on_password_checked(key, task))
        return await asyncio.shield(task)  # A request that is cancelled must not cancel the others.

    def _on_password_checked(self, key: object, task: asyncio.Task[Any]) -> None:
        del self._password_checks[key]
        retrieve_error(task)  # marks the error as seen: the requests that waited got it, or are gone

    async def _attempt(self, job: Callable[[], T], client: str) -> T:
        """Runs a check. If it returns False or None, the client is throttled before its next one."""

        def check() -> tuple[T, float]:
            began = time.thread_time()
            return job(), time.thread_time() - began

        def on_checked(checked: tuple[T, float]) -> None:
            succeeded, elapsed_s = checked
            self._failed.pop(client, None)
            if not succeeded:
                self._throttle(client, elapsed_s * PENALTY_FACTOR)

        result, _ = await self.run(check, client, on_checked)
        return result

    def _throttle(self, client: str, seconds: float) -> None:
        """Holds back the jobs of this client, and of all others that have failed, for at least `seconds`."""
        if len(self._failed) >= FAILED_MAX:
            del self._failed[next(iter(self._failed))]
        self._failed[client] = None
        self._penalties += 1
        asyncio.get_running_loop().call_later(seconds, self._end_penalty)

    def _end_penalty(self) -> None:
        """Ends one penalty. Penalties are counted and not compared with the clock, because uvloop rounds to
        milliseconds, so its timers can fire early."""
        self._penalties -= 1
        self._start_next()

    async def run(
        self,
        job: Callable[[], T],
        client: str,
        on_result: Callable[[T], None] = lambda result: None,
        *,
        size: int = SIGNATURES_PER_HASH,
    ) -> T:
        """Runs `job` in the thread. `on_result` gets the result before the next job starts. Raises
        Overloaded."""
        entry = _Job()
        slot = self._slots.take(client, entry, size)
        if slot is None:
            raise Overloaded(f"{WAITING_MAX} tokens are already waiting for verification; try again shortly")
        self._queue[entry] = client
        self._start_next()
        try:
            await entry.started
            result = await asyncio.get_running_loop().run_in_executor(self._executor, job)
            on_result(result)
            return result
        finally:
            if self._running is entry:
                self._running = None
            del self._queue[entry]
            slot.release()
            self._start_next()

    def _start_next(self) -> None:
        """If the thread is free, starts the oldest job of the unthrottled client that has the fewest."""
        if self._running is not None:
            return
        waiting = [entry for entry in self._queue if not entry.started.done()]
        if self._penalties:
            waiting = [entry for entry in waiting if self._queue[entry] not in self._failed]
        if waiting:
            self._running = min(waiting, key=lambda entry: self._slots.held_by(self._queue[entry]))
            self._running.started.set_result(None)

    def close(self) -> None:
        for task in self._password_checks.values():
            task.cancel()
        self._executor.shutdown(wait=False, cancel_futures=True)
