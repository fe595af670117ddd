"""Finds the feeds that contain a key in a few lookups, however many feeds there are.

Each range is filed under the common prefix of its two ends, because every key in the range has that prefix.
For example, the range from `app/a` to `app/m` is filed under `app/`. To find the feeds of a key, the index
cuts the key to each length that some prefix has, and checks only the feeds that are filed there.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.kv.prefixes import beginning
from raftkv.kv.record import Key
from raftkv.service.feeds import Feed


class FeedIndex:
    """A set of feeds, searchable by key."""

    def __init__(self) -> None:
        self._feeds: dict[bytes, dict[Feed, None]] = {}  # by prefix; none is empty
        self._lengths: dict[int, int] = {}  # the lengths of those prefixes, ascending, with their counts

    def add(self, feed: Feed) -> None:
        for prefix in {beginning(*bounds) for bounds in feed.ranges}:
            if prefix not in self._feeds:
                self._lengths[len(prefix)] = self._lengths.get(len(prefix), 0) + 1
                if self._lengths[len(prefix)] == 1:
                    self._lengths = dict(sorted(self._lengths.items()))
            self._feeds.setdefault(prefix, {})[feed] = None

    def remove(self, feed: Feed) -> None:
        for prefix in {beginning(*bounds) for bounds in feed.ranges}:
            feeds = self._feeds[prefix]
            del feeds[feed]
            if not feeds:
                del self._feeds[prefix]
                self._lengths[len(prefix)] -= 1
                if not self._lengths[len(prefix)]:
                    del self._lengths[len(prefix)]

    def at(self, key: Key) -> Iterator[Feed]:
        """Yields the feeds that contain the key. One with several ranges may come more than once."""
        for length in self._lengths:
            if length > len(key):
                return
            for feed in self._feeds.get(key[:length], ()):
                if feed.has(key):
                    yield feed
