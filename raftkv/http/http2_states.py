"""The states of an HTTP/2 connection. The state says what happens to incoming bytes.

state       incoming bytes are                                  until
OPENING     compared with the client's preface                  all of it has arrived
READY       parsed into frames; an incomplete one is kept
PARSING     being parsed; responses are written afterwards      the last of these bytes, or of this turn
WAITING     kept, since the connection has used up its turn     the next turn in which it can write
CLOSED      ignored

GOAWAY is no state of its own: the open streams continue, so their frames are read as before.
"""

from __future__ import annotations

from enum import IntEnum, auto


class State(IntEnum):  # as in `http1_states.py`
    OPENING = auto()
    READY = auto()
    PARSING = auto()
    WAITING = auto()
    CLOSED = auto()


OPENING, READY, PARSING, WAITING, CLOSED = State

MAY_FOLLOW: dict[State, frozenset[State]] = {
    OPENING: frozenset({PARSING, CLOSED}),
    READY: frozenset({PARSING, CLOSED}),
    PARSING: frozenset({READY, WAITING, CLOSED}),
    WAITING: frozenset({PARSING, CLOSED}),
    CLOSED: frozenset({CLOSED}),  # the transport reports the loss of a connection that this side has closed
}
