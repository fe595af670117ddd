"""Estimates who causes the load, and with which keys: by caller and by the first part of the key.

It looks at one request in about SAMPLED_EVERY, which counts for all since the one before. The others cost one
addition. The table keeps the largest causes (space-saving algorithm, Metwally et al., 2005): a new cause
replaces the smallest and continues its count. So large numbers are right within a few percent, and small ones
change often.

Prometheus keeps each cause that it was ever shown as a series. So a cause that has replaced another one is
shown only once it has `SHOWN_FROM` requests itself: with a key prefix for each user, thousands come and go.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from raftkv.metrics import Sample

SAMPLED_EVERY = 64
CAUSES_MAX = 50  # series that Prometheus gets from each node
PREFIX_BYTES_MAX = 32
SHOWN_FROM = 4 * SAMPLED_EVERY


class Causes:
    def __init__(self, random: Random | None = None) -> None:
        self._random = random or Random()
        self._requests: dict[tuple[str, str], int] = {}
        self._continued: dict[tuple[str, str], int] = {}  # the count that a cause took over from another
        self._since = 0  # requests since the last one that was noted
        self._due = 1  # the first request is noted, so that a quiet node shows something too

    def due(self, count: int) -> bool:
        """Call this with the number of new requests. True: `note` the last of them."""
        self._since += count
        return self._since >= self._due

    def note(self, caller: str, key: bytes) -> None:
        """`key`: the request's key or prefix; empty if it has neither."""
        self.add(caller, prefix_of(key), self._since)
        self._since = 0
        self._due = self._random.randrange(1, 2 * SAMPLED_EVERY)  # a fixed step could always meet one client

    def add(self, caller: str, prefix: str, count: int) -> None:
        cause = caller, prefix
        if cause not in self._requests and len(self._requests) >= CAUSES_MAX:
            smallest = min(self._requests, key=self._requests.__getitem__)
            self._continued.pop(smallest, None)
            self._requests[cause] = self._continued[cause] = self._requests.pop(smallest)
        self._requests[cause] = self._requests.get(cause, 0) + count

    def take(self) -> list[tuple[str, str, int]]:
        """Callers, prefixes and their own requests since the last call, for the table of another process."""
        taken = [(*cause, count - self._continued.get(cause, 0)) for cause, count in self._requests.items()]
        self._requests.clear()
        self._continued.clear()
        return taken

    def samples(self) -> Iterable[Sample]:
        for cause, count in self._requests.items():
            continued = self._continued.get(cause)
            if continued is None or count - continued >= SHOWN_FROM:
                labels = dict(zip(("caller", "prefix"), cause, strict=True))
                yield Sample("requests_by_cause", "Requests, estimated.", float(count), labels, counter=True)


def prefix_of(key: bytes) -> str:
    """The key up to its first slash: that part names an application. Empty without a slash, since the whole
    key must stay private."""
    first, slash, _ = key[: PREFIX_BYTES_MAX + 1].partition(b"/")
    return (first + slash).decode("utf-8", "backslashreplace") if slash else ""
