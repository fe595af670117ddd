"""Every duration that the client takes may be a number or a `timedelta`. PURE.

A number has the unit that ends its argument's name, as in `ttl_s` and `max_staleness_ms`. These functions
leave anything but a `timedelta` as it is, so that whoever uses the value also validates it.
"""

from __future__ import annotations

import math
from datetime import timedelta
from typing import TypeAlias, overload

Duration: TypeAlias = float | timedelta


@overload
def seconds(duration: Duration) -> float: ...
@overload
def seconds(duration: None) -> None: ...
def seconds(duration: Duration | None) -> float | None:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def seconds_text(duration: Duration) -> str:
    """Returns the duration as the HTTP API takes it, such as "2.500s"."""
    return f"{seconds(duration):.3f}s"


def whole_seconds(duration: int | timedelta) -> int:
    """Rounds away from 0, which as a lifetime means "for ever"."""
    if not isinstance(duration, timedelta):
        return duration
    exact = duration.total_seconds()
    return math.ceil(exact) if exact > 0 else math.floor(exact)


def whole_milliseconds(duration: int | timedelta) -> int:
    """Rounds down, so that an upper bound still holds."""
    return duration // timedelta(milliseconds=1) if isinstance(duration, timedelta) else duration
