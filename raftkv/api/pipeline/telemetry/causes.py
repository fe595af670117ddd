"""Estimates the load by caller and by the first segment of the key. Each such pair is a *cause* of load.

About one request in `SAMPLED_EVERY` is sampled, and represents all requests since the previous sample. An
unsampled request only increments a counter. The table keeps the largest causes (space-saving algorithm,
Metwally et al., 2005): a new cause replaces the smallest and inherits its count. So large counts are accurate
to a few percent, while small causes keep replacing each other.

Prometheus keeps a series for every cause that it has seen, and with a key prefix per user, thousands come and
go. So a cause that replaced another is exported only once it has `REPORTED_MIN` requests of its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random
from typing import NamedTuple

from raftkv.metrics import Sample

SAMPLED_EVERY = 64
CAUSES_MAX = 50  # series that Prometheus gets from each node
PREFIX_BYTES_MAX = 32
REPORTED_MIN = 4 * SAMPLED_EVERY


class _Cause(NamedTuple):
    caller: str
    prefix: str


class Causes:
    """The table of the largest causes, with their estimated numbers of requests since the start."""

    def __init__(self, random: Random | None = None) -> None:
        self._random = random or Random()
        self._requests: dict[_Cause, int] = {}
        self._inherited: dict[_Cause, int] = {}  # the count that a cause inherited
        self._unsampled = 0  # requests since the last sample
        # The number of requests between samples. It begins at 1, so that a quiet node reports something.
        self._interval = 1

    def count_request(self) -> bool:
        """Counts a request. If this returns True, call `sample` with it."""
        self._unsampled += 1
        return self._unsampled >= self._interval

    def sample(self, caller: str, key: bytes) -> None:
        """Records a sample. `key` is the request's key or prefix, or empty if it has neither."""
        cause, count = _Cause(caller, prefix_of(key)), self._unsampled
        self._unsampled = 0
        # A fixed interval could always hit the same client.
        self._interval = self._random.randrange(1, 2 * SAMPLED_EVERY)
        if cause not in self._requests and len(self._requests) >= CAUSES_MAX:
            smallest = min(self._requests, key=self._requests.__getitem__)
            self._inherited.pop(smallest, None)
            self._requests[cause] = self._inherited[cause] = self._requests.pop(smallest)
        self._requests[cause] = self._requests.get(cause, 0) + count

    def samples(self) -> Iterable[Sample]:
        for cause, count in self._requests.items():
            inherited = self._inherited.get(cause)
            if inherited is None or count - inherited >= REPORTED_MIN:
                help = (
                    "Number of requests from the top 50 sources, by token and key prefix. Estimated by "
                    "sampling."
                )
                labels = {"caller": cause.caller, "prefix": cause.prefix}
                yield Sample("requests_by_cause", help, float(count), labels, counter=True)


def prefix_of(key: bytes) -> str:
    """Returns the key up to its first slash, which names an application. Returns "" if there is no slash,
    since whole keys must stay private, or if more than `PREFIX_BYTES_MAX` bytes precede it."""
    first, slash, _ = key[: PREFIX_BYTES_MAX + 1].partition(b"/")
    return (first + slash).decode("utf-8", "backslashreplace") if slash else ""
