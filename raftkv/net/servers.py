"""Closes a listening socket without leaking a connection that has just been accepted."""

from __future__ import annotations

import asyncio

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
