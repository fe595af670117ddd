"""What bodies and streams need of the connection and the server that carry them. `http/` provides both."""

from __future__ import annotations

from typing import Protocol

from raftkv.budget import Budget
from raftkv.config.limits import Limits
from raftkv.errors import Overloaded

# How long a connection waits for its client before it counts as idle. Idle ones are evicted first.
EVICTION_GRACE_S = 2.0


class BodyServer(Protocol):
    """What a body needs of `http.app.ApiServer`."""

    limits: Limits
    slots: Budget  # for connections, streams and watches
    memory: Budget  # for incomplete requests and unread responses
    transfer_memory: Budget  # the share of `memory` that large values may use
    download_memory: Budget  # the share of that for downloads, so that stalled ones leave room for uploads


def no_room(server: BodyServer) -> Overloaded:
    """Returns the error for a client that is evicted, or for which there is no memory."""
    memory, limits = server.memory, server.limits
    return Overloaded(
        f"unfinished requests and unread responses take up {memory.taken} of {memory.capacity} bytes "
        f"({limits.flag('buffered_body_bytes_max')}), or {limits.connections_max} connections are open "
        f"({limits.flag('connections_max')}), and this client has most of them; try again shortly"
    )


class Carrier(Protocol):
    """What a body needs of its connection."""

    who: str  # whom the budgets charge

    @property
    def server(self) -> BodyServer: ...
    @property
    def gone(self) -> bool: ...
    @property
    def is_idle(self) -> bool: ...
    def evict(self) -> bool: ...
    def no_room(self) -> Overloaded: ...
    def send_continue(self) -> None:
        """Sends 100 Continue."""
        ...

    def resume_body(self) -> None:
        """Lifts the backpressure, because the reader has consumed all that was buffered."""
        ...
