"""A watch whose updates the test supplies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from raftkv.client import Client
from raftkv.client.mirror import Mirror
from raftkv.client.watching import Update
from tests.unit.client.virtual import N1, NEVER_S, now_s


class Watch:
    """Stands in for `follow`. `script` has updates to yield, errors to raise, and seconds to pause."""

    def __init__(self) -> None:
        self.script: list[Update | Exception | float] = []
        self.opened_at: list[float] = []
        self.is_open = False

    async def follow(self, *_: object) -> AsyncIterator[Update]:
        self.opened_at.append(now_s())
        self.is_open = True
        try:
            while True:
                step = self.script.pop(0) if self.script else NEVER_S
                if isinstance(step, Exception):
                    raise step
                if isinstance(step, Update):
                    yield step
                else:
                    await asyncio.sleep(step)
        finally:
            self.is_open = False

    def mirror(self, *script: Update | Exception | float, wait: bool = True) -> Mirror:
        self.script = list(script)
        return Client(N1, timeout_s=20).mirror("app/", wait=wait)
