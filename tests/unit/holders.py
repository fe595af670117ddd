"""A holder of a share of a budget."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(eq=False)
class FakeHolder:
    is_idle: bool = False
    evictable: bool = True
    ended: bool = False

    def evict(self) -> bool:
        self.ended = self.evictable
        return self.evictable


BUSY = FakeHolder(evictable=False)
