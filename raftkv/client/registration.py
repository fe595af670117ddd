"""Service registration: a key that exists for as long as a process runs.

A lock gives up as soon as its lease may have expired. A registration keeps trying instead. It renews one
lease, grants it again under the same ID if it is gone, and checks the key periodically. A watch would notice
a deletion sooner, but would cost each instance a connection and a part of its token's watch quota.

The lease ID identifies the instance. Exiting only revokes that lease, so it cannot delete a key that another
instance has taken over. Every write is a compare-and-swap, and `_may_replace` decides between two instances.
"""

from __future__ import annotations

import asyncio
import math
import os
from typing import Final, Self

from raftkv.client.coordination import (
    KEEPALIVES_PER_TTL,
    LEASE_GONE,
    Coordination,
    Keepalive,
    new_lease_id,
    release_lease,
)
from raftkv.client.durations import Duration, seconds
from raftkv.client.encoding import bytes_of
from raftkv.client.log_errors import log
from raftkv.client.reads import Reads, item_or_none
from raftkv.client.responses import ClientError, Item, NotFound, PreconditionFailed, Unavailable, transient
from raftkv.client.retry import cause_of
from raftkv.client.transport.requests import requests_of
from raftkv.client.writes import Writes
from raftkv.system.futures import race
from raftkv.system.threads import FORKED

CHECK_INTERVAL_S_MAX: Final = 3.0  # A deleted key is restored within this time, however long the TTL is.
# If the key disappears, an instance that was superseded waits this long, so that the newer instance can
# restore the key first.
STANDBY_S: Final = CHECK_INTERVAL_S_MAX + 1
RETRY_S: Final = 1.0

_LOSSES: Final = ("key_lost", "lease_lost", "lease_not_found")


class Registrations(Reads, Writes, Coordination):
    """The method of `Client` that registers a service instance."""

    def register(
        self, key: str, value: bytes | str, *, ttl_s: Duration = 10.0, wait: bool = True
    ) -> Registration:
        """Returns a context manager that keeps a key set to `value`, and deletes it on exit. If the process
        crashes, the key expires after `ttl_s` seconds. The token needs read and write access to the key.

        >>> async with client.register("services/web/host-a", "10.0.0.7:80"):
        ...     [item.value async for item in client.list("services/web/")]
        [b'10.0.0.7:80']

        The key is restored automatically after an outage, an expiry, a deletion or a restore from backup. The
        `with` block is never interrupted.

        A new registration of the same key takes over immediately. The earlier one then reports the error code
        `superseded`, and registers again only if the key remains absent for several seconds.

        On entry, the context manager waits until the key is written, and raises ClientError if a request
        fails. With `wait=False`, it returns immediately, so that a service can start during an outage.
        """
        return Registration(self, key, value, ttl_s=ttl_s, wait=wait)


class Registration:
    """A key that is restored automatically until its `with` block exits, returned by `Client.register`.

    A registration belongs to the process that entered the block. In a forked child, `error` is set, and
    exiting the block has no effect.
    """

    def __init__(
        self, client: Registrations, key: str, value: bytes | str, *, ttl_s: Duration, wait: bool
    ) -> None:
        if not isinstance(key, str):
            raise TypeError(f"a key must be str, not {type(key).__name__}")
        if not key:
            raise ValueError("key must not be empty")
        if not isinstance(seconds(ttl_s), int | float):
            raise TypeError(f"ttl_s must be a number or a timedelta, not {type(ttl_s).__name__}")
        if not 0 < seconds(ttl_s) < math.inf:
            raise ValueError(f"ttl_s must be positive and finite, not {ttl_s}")
        self._key = key
        self._client = client
        self._requests = requests_of(client)
        self._value = bytes_of(value)
        self._ttl_s = seconds(ttl_s)
        self._wait = wait

        self._lease = ""  # The ID is chosen on entry, so that forked workers do not share it.
        self._keepalive = Keepalive(
            lambda timeout_s: client.keep_lease(self._lease, timeout_s=timeout_s), self._ttl_s
        )
        self._written_revision = 0
        self._initial_item: Item | None = None  # This is what the first check found.
        self._has_checked = False
        self._is_superseded = False
        self._error: Exception | None = None
        self._logged_cause = ""

        self._pid: int | None = None  # It is set only during the block.
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()

    @property
    def key(self) -> str:
        """The registered key."""
        return self._key

    @property
    def ready(self) -> bool:
        """Whether this instance held the key at the last check, and its lease cannot have expired since."""
        return self._written_revision > 0 and self._keepalive.held and self.error is None

    @property
    def error(self) -> Exception | None:
        """The reason why the instance may not be registered, or None during normal operation."""
        if self._pid not in (None, os.getpid()):
            return RuntimeError(f"this registration {FORKED}")
        if self._task is not None and self._task.cancelled():
            return RuntimeError("this registration is closed")
        return self._error

    @property
    def age_s(self) -> float:
        """Seconds since the lease was last renewed. This is normally at most a third of the TTL."""
        return self._keepalive.age_s

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise RuntimeError("this Registration has been used; call `client.register` for each block")
        self._pid, self._lease = os.getpid(), new_lease_id()
        self._task = asyncio.create_task(self._maintain())
        self._task.add_done_callback(lambda _: self._notify())
        try:
            while self._wait and not self._written_revision:
                if self.error is not None:
                    raise self.error
                await self._changed.wait()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if self._task is None or self._pid != os.getpid():
            return
        self._pid = None
        self._task.cancel()
        try:
            await asyncio.wait([self._task])
        finally:
            # An outage that has already lasted for a TTL must not delay the shutdown as well.
            await release_lease(self._client, self._lease, self._ttl_s, is_late=not self._keepalive.held)

    async def wait(self, *, timeout_s: Duration | None = None) -> None:
        """Waits until the registration is ready. Raises Unavailable after `timeout_s`, which defaults to the
        client timeout."""
        try:
            async with asyncio.timeout_at(self._requests.deadline(timeout_s)):
                while not self.ready:
                    if self._task is None or self._task.done() or self._pid != os.getpid():
                        detail = "this Registration is not running; use it inside its block"
                        raise RuntimeError(detail) from self.error
                    await self._changed.wait()
        except TimeoutError:
            detail = f"{self.key!r} was not registered in time" + (f": {self.error}" if self.error else "")
            raise Unavailable(transient("not_ready", detail)) from self.error

    async def _maintain(self) -> None:
        while True:
            try:
                await self._renew_or_grant()
                await self._maintain_until_lease_is_lost()
            except ClientError as error:
                self._report_failure(error)
            except Exception as error:  # noqa: BLE001 (such as a closed client; it is reported in `error`)
                self._report_failure(error)
                return
            await self._sleep_up_to(RETRY_S)

    async def _renew_or_grant(self) -> None:
        """Tries to renew the lease before granting it again. Leases survive an outage, so the key may still
        exist, and watchers then see no deletion."""

        async def request() -> None:
            try:
                await self._client.keep_lease(self._lease)
            except NotFound:
                await self._client.grant_lease(self._ttl_s, lease=self._lease)

        for _ in range(2):  # The first request may spend the whole TTL waiting for an outage to end.
            await self._keepalive.confirm_with(request())
            if self._keepalive.held:
                return
        detail = f"renewing the lease takes longer than its TTL of {self._ttl_s:g} s"
        raise Unavailable(transient("deadline", detail))

    async def _maintain_until_lease_is_lost(self) -> None:
        """Uses two tasks, so that a slow check cannot delay a renewal."""
        await race(self._keepalive.until_lost(), self._keep_key())
        raise Unavailable(transient("lease_lost", self._keepalive.cause))

    async def _keep_key(self) -> None:
        """Raises NotFound once the lease is gone."""
        while True:
            try:
                await self._check_key()
            except PreconditionFailed:
                continue  # Another client has written the key since it was read.
            except NotFound:
                raise
            except ClientError as error:
                self._report_failure(error)
            await self._sleep_up_to(min(self._ttl_s / KEEPALIVES_PER_TTL, CHECK_INTERVAL_S_MAX))

    async def _check_key(self) -> None:
        item = await item_or_none(self._client, self.key)
        if not self._has_checked:
            self._has_checked, self._initial_item = True, item
        if item is None and self._is_superseded:
            await asyncio.sleep(STANDBY_S)
            item = await item_or_none(self._client, self.key)

        if item is not None and item.lease == self._lease and (item.is_large or item.value == self._value):
            self._report_success(item.mod_revision)
        elif item is None or self._may_replace(item):
            if self._written_revision:
                cause = "the key was overwritten" if item else f"the key was deleted, or {LEASE_GONE}"
                self._report_failure(Unavailable(transient("key_lost", cause)))
            revision = item.mod_revision if item else 0
            written = await self._client.put(self.key, self._value, lease=self._lease, if_revision=revision)
            self._report_success(written.revision)
        else:
            problem = transient("superseded", f"another instance has taken over, with lease {item.lease}")
            self._report_failure(PreconditionFailed(problem, item.mod_revision))
            self._is_superseded = True

    def _may_replace(self, item: Item) -> bool:
        """Returns False if the item may belong to a newer instance.

        An instance may always replace the *predecessor*, whose key it found at its first check. Two instances
        cannot each be the other's predecessor, so they never keep replacing each other.
        """
        is_starting = not self._written_revision
        # Only a restore from backup can bring back an item that is older than this instance's last write.
        is_from_backup = item.mod_revision < self._written_revision
        is_from_predecessor = self._initial_item is not None and item.lease == self._initial_item.lease
        return is_starting or is_from_backup or is_from_predecessor or item.lease in (None, self._lease)

    def _report_success(self, revision: int) -> None:
        if self._error is not None:
            log.info("registration_restored key=%r", self.key)
        self._written_revision, self._is_superseded, self._error = revision, False, None
        self._notify()

    def _report_failure(self, error: Exception) -> None:
        """Logs the first of consecutive failures, and each change of their cause. Losing the key or the lease
        is no such change, because it follows from any failure that lasts."""
        is_loss = isinstance(error, ClientError) and error.problem.code in _LOSSES
        cause = "" if is_loss else cause_of(error)
        if self._error is None or cause not in ("", self._logged_cause):
            self._logged_cause = cause
            if self._written_revision:
                log.warning("registration_lost key=%r reason=%s", self.key, error)
            elif not self._wait:  # Otherwise, entering the block raises the error.
                log.warning("registration_delayed key=%r reason=%s", self.key, error)
        self._error = error
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def _sleep_up_to(self, delay_s: float) -> None:
        """Adds jitter, because an outage synchronizes all instances."""
        await asyncio.sleep(delay_s * self._requests.random.uniform(0.7, 1.0))
