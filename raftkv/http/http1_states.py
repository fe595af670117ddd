"""The states of an HTTP/1.1 connection. The state says what happens to incoming bytes.

state       incoming bytes are                                  until
READY       parsed into requests; an incomplete one is kept
PARSING     being parsed; responses are written afterwards      the last of these bytes
WAITING     kept, since the next request may not start yet      earlier responses have been read
THROTTLED   kept, since the client sends too many requests      THROTTLE_S has passed
TASK        the body of the request that a task serves; any     its response
            after the body are kept
SKIPPING    discarded, since the response preceded the body     the body ends, or LINGER_S has passed
LINGERING   discarded likewise, but no request may follow       the body ends, or LINGER_S has passed
CLOSING     ignored, since a request was malformed or rejected  the response that says so
CLOSED      not received: it is closed or has another protocol

The client's EOF is no state of its own. It can arrive in any state, and the requests before it are served.
"""

from __future__ import annotations

from enum import IntEnum, auto


class State(IntEnum):  # A plain Enum is hashed in Python, and each request looks up two transitions.
    READY = auto()
    PARSING = auto()
    WAITING = auto()
    THROTTLED = auto()
    TASK = auto()
    SKIPPING = auto()
    LINGERING = auto()
    CLOSING = auto()
    CLOSED = auto()


READY, PARSING, WAITING, THROTTLED, TASK, SKIPPING, LINGERING, CLOSING, CLOSED = State

MAY_FOLLOW: dict[State, frozenset[State]] = {
    READY: frozenset({PARSING, THROTTLED, CLOSING, CLOSED}),
    PARSING: frozenset({READY, WAITING, THROTTLED, TASK, CLOSING, CLOSED}),
    WAITING: frozenset({PARSING, THROTTLED, CLOSED}),
    THROTTLED: frozenset({WAITING, CLOSED}),
    TASK: frozenset({WAITING, SKIPPING, CLOSED}),
    SKIPPING: frozenset({WAITING, LINGERING, CLOSED}),
    LINGERING: frozenset({CLOSED}),
    CLOSING: frozenset({CLOSED}),
    CLOSED: frozenset(),
}
