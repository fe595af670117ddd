"""Resolves host names. A slow name delays only the callers that need it.

The system's lookup can't be cancelled, and takes up to a minute if a name server is down. Event loops run
lookups on a few shared threads. An unreachable member is dialed every second, so its lookups would soon block
all of those threads. Therefore:

- Each host has at most one lookup in progress, on its own thread. All callers for that host share it.
- `resolve` waits at most `wait_seconds_max`. Then the last known addresses are used, if there are any.
  If the previous lookup took longer too, they are used at once. A late result serves the next caller.
- If a lookup says that the host doesn't exist, its old addresses are not used: they may belong to another
  host now.

Only members and endpoints are resolved. They are few, so the cache is never evicted.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import threading
from collections.abc import Callable
from typing import TypedDict

from raftkv.system.futures import call_on, wait_for_any


class Address(TypedDict):
    """One address of a host, in the shape that aiohttp expects from a resolver."""

    hostname: str  # as requested
    host: str  # numeric
    port: int
    family: int
    proto: int
    flags: int


def lookup(host: str) -> list[Address]:
    """Returns the host's addresses, best first. Blocks. Raises OSError."""
    addresses = []
    for family, _, _, _, address in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM):
        match address:
            case (ip, _, _, scope) if scope:  # A link-local IPv6 address needs its interface.
                numeric = f"{ip}%{scope}"
            case (ip, *_):
                numeric = str(ip)
        addresses.append(Address(hostname=host, host=numeric, port=0, family=family, proto=0, flags=0))
    return addresses


class Resolver:
    """A resolver for one event loop. It also implements aiohttp's resolver interface.

    A lookup's thread hands its result to the loop and changes nothing itself.
    """

    def __init__(
        self, lookup: Callable[[str], list[Address]] = lookup, *, wait_seconds_max: float = 0.5
    ) -> None:
        """The default wait is a hundred times as long as a healthy name server takes."""
        self._lookup = lookup
        self._wait_seconds_max = wait_seconds_max
        self._in_flight: dict[str, asyncio.Future[list[Address]]] = {}
        self._last: dict[str, list[Address]] = {}  # the result of each host's last successful lookup
        self._slow: set[str] = set()  # the hosts whose previous lookup outlasted the wait

    async def resolve(self, host: str, port: int = 0, family: int = socket.AF_UNSPEC) -> list[Address]:
        """Raises OSError."""
        addresses = lookup(host) if is_numeric(host) else await self._addresses(host)
        return [
            {**address, "port": port}
            for address in addresses
            if family in (socket.AF_UNSPEC, address["family"])
        ]

    async def learn(self, host: str, timeout_s: float) -> None:
        """Waits for a host's first lookup, for a caller that can't repeat `resolve`. Never raises."""
        if not is_numeric(host) and host not in self._last:
            await wait_for_any((self._in_flight.get(host) or self._start_lookup(host),), timeout_s)

    async def close(self) -> None:
        """Does nothing, since pending lookups finish on their own."""

    async def _addresses(self, host: str) -> list[Address]:
        future = self._in_flight.get(host) or self._start_lookup(host)
        if host in self._slow and host in self._last:
            return self._last[host]
        await wait_for_any((future,), self._wait_seconds_max)  # does not cancel the lookup
        if future.done() and not _is_temporary(future.exception()):
            return future.result()
        if host in self._last:
            return self._last[host]
        raise socket.gaierror(socket.EAI_AGAIN, f"no name server resolved {host} in time")

    def _start_lookup(self, host: str) -> asyncio.Future[list[Address]]:
        """Starts a lookup in a daemon thread, so that it can't keep the process from exiting."""
        loop = asyncio.get_running_loop()
        future = self._in_flight[host] = loop.create_future()
        began_at = loop.time()

        def run_lookup() -> None:
            outcome: list[Address] | OSError
            try:
                outcome = self._lookup(host)
            except OSError as error:
                outcome = error
            call_on(loop, lambda: self._on_resolved(host, outcome, began_at))

        try:
            threading.Thread(target=run_lookup, name=f"lookup of {host}", daemon=True).start()
        except RuntimeError as error:  # The process is out of threads, which may pass.
            self._on_resolved(host, socket.gaierror(socket.EAI_AGAIN, str(error)), began_at)
        return future

    def _on_resolved(self, host: str, outcome: list[Address] | OSError, began_at: float) -> None:
        future = self._in_flight.pop(host)
        if future.get_loop().time() - began_at > self._wait_seconds_max:
            self._slow.add(host)
        else:
            self._slow.discard(host)
        if isinstance(outcome, OSError):
            if not _is_temporary(outcome):
                self._last.pop(host, None)
            future.set_exception(outcome)
            future.exception()  # avoids "exception was never retrieved" if no caller is left
        else:
            future.set_result(outcome)
            self._last[host] = outcome


def is_numeric(host: str) -> bool:
    """Returns whether `host` is an IP address, which needs no name server."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _is_temporary(error: BaseException | None) -> bool:
    """Returns whether the failure is temporary, as opposed to an unknown name."""
    return isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN
