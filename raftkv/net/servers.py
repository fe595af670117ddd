"""Explains why a listening socket can't be opened, and closes one without leaking a new connection."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.errors import ConfigError
from raftkv.net.tls.port import SecurePort


def stop_listening(server: asyncio.Server | SecurePort) -> None:
    """Stops accepting connections immediately, and frees the port by the next iteration of the event loop.

    asyncio accepts a connection in one iteration, and creates its transport in the next. If the server is
    closed in between, an assertion fails (`Server._attach` in `base_events.py` of Python 3.11), and the
    connection stays open until it is garbage collected. uvloop's servers don't have this problem.
    """
    if isinstance(server, asyncio.Server) and (loop := server.get_loop()).is_running():
        for listening in server.sockets:
            loop.remove_reader(listening.fileno())
        loop.call_soon(server.close)
    else:
        server.close()


@contextmanager
def explain_bind_errors(flag: str, host: str, port: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else str(error)
        raise ConfigError(
            f"{flag} {host}:{port}: can't listen there: {reason}. Choose another address for {flag}, or "
            "stop any program that uses this one"
        ) from error
