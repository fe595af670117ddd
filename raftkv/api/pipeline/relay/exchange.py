"""An *exchange* is one request to the leader and its response."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftkv.api.wire.pause_detector import PAUSE_THRESHOLD_S
from raftkv.api.wire.responses import JSON, Response
from raftkv.system.clock import now_s

# The leader's headers that the client gets, besides Content-Type. This node generates all others.
HEADERS_RETURNED: Final = (
    "Allow",
    "ETag",
    "Location",
    "Raftkv-Applied-Revision",
    "Raftkv-Consistency",
    "Raftkv-Replayed",
    "Raftkv-Revision",
    "Retry-After",
    "WWW-Authenticate",
)

Body = bytes | AsyncIterator[bytes]


class Reply(NamedTuple):
    response: Response  # Its body is empty if the exchange streams the body.
    read: Callable[[], Awaitable[bytes]]  # returns the next piece of a streamed body, or b"" at its end


@dataclass(slots=True, kw_only=True)
class Exchange:
    """A request to `leader`. A body that is a stream waits for 100 Continue.

    Always call `close`, even if sending it fails."""

    leader: str
    method: str
    target: str
    headers: Mapping[str, str]
    body: Body
    is_sent: bool = False  # Once this is set, the leader may have applied the request.
    began_s: float = field(default_factory=now_s)
    _cleanup: ExitStack = field(default_factory=ExitStack, init=False)

    def on_close(self, release: Callable[[], object]) -> None:
        """Registers the release of something that the exchange uses, such as its connection."""
        self._cleanup.callback(release)

    def close(self) -> None:
        self._cleanup.close()

    def mark_sent(self) -> None:
        """Call this before sending. It raises if the process was suspended for a long time after the exchange
        was created (`api/wire/pause_detector.py`), because the client may have retried on another node long
        ago."""
        if isinstance(self.body, bytes) and now_s() - self.began_s > PAUSE_THRESHOLD_S:
            raise ConnectionAbortedError("this process was paused")
        self.is_sent = True

    def streams(self, status: int) -> bool:
        """Whether a response with this status is passed on in pieces. That is so only for a successful
        request with a streamed body, which is a `/v1/batch`."""
        return status == 200 and not isinstance(self.body, bytes)

    def response(self, status: int, received: Mapping[str, str], body: bytes) -> Response:
        """Returns what the client gets. `received` is looked up by lowercase names."""
        headers = tuple(
            (name, received[name.lower()]) for name in HEADERS_RETURNED if name.lower() in received
        )
        return Response(status, body, received.get("content-type", JSON), headers)
