"""The scenario "small volumes": clients fill the nodes' volumes, and must get out again by deleting keys.

The sizes by which raftkv manages its disk are shrunk with the volumes (`thresholds.SMALL_VOLUMES`).
"""

from __future__ import annotations

import base64
import itertools
from collections.abc import Callable

from tests.model.history import Violation
from tests.model.store import Delete, Operation, Put, Range
from tests.model.workload import KEYS, Writer, succeeded

VALUE_BYTES = 1_500
PAUSE_S = 0.02  # In proportion to the volumes, that is 40 MB/s.
REJECTIONS = 5  # After this many, the volumes count as full.
PATIENCE_S = 20.0  # Longer than the leader waits to cut the history, and a node to repeat a snapshot.


class Filler(Writer):
    async def work(self) -> None:
        world, rng = self.cluster, self.rng
        self.abandon_probability = 0.0
        volume_bytes = rng.randrange(150_000, 300_000)
        hosts = [node.host for node in world.nodes.values()]
        roomy_bytes = max(host.volume_bytes for host in hosts)
        for host in hosts:
            host.volume_bytes = volume_bytes
        world.history.lacks_room_since = world.history.now()
        world.record_fault(world.shape.duration_s)

        keys = await self._add_keys()
        for _ in range(volume_bytes // VALUE_BYTES):
            await self._put(keys[0])
        if "power cut" in world.shape.plot:
            self._cut_power()
        for key in (*keys, *KEYS):
            await self._insist(lambda key=key: Delete(Range.key(key)), "a delete")
        for key in keys[: len(keys) * 2 // 3]:  # The other client's writes take some of the space.
            await self._insist(lambda key=key: Put(key, self._random_value()), "a write after the deletes")

        for host in hosts:
            host.volume_bytes = roomy_bytes
        world.finish_early()

    async def _add_keys(self) -> list[str]:
        keys, rejections = [], 0
        for number in itertools.count():
            keys.append(f"fill/{number}")
            rejections += not await self._put(keys[-1])
            if rejections == REJECTIONS:
                self.cluster.counts["full volume"] += 1
                break
        return keys

    async def _put(self, key: str) -> bool:
        await self.pause(PAUSE_S)
        return succeeded(await self.call(Put(key, self._random_value())))

    def _random_value(self) -> str:
        """A snapshot would compress any other to nothing."""
        return base64.b85encode(self.rng.randbytes(VALUE_BYTES * 4 // 5)).decode()

    def _cut_power(self) -> None:
        for node in self.cluster.nodes.values():
            self.cluster.record_disruption(node.name)
            node.end(power_cut=True)
            self.cluster.start_later(node, self.rng.uniform(0.0, 0.3))

    async def _insist(self, operation: Callable[[], Operation], what: str) -> None:
        await self.pause(PAUSE_S)
        deadline = self.history.now() + PATIENCE_S
        while (await self.call(operation())).response is None:
            if self.history.now() > deadline:
                raise Violation("recoverability", f"{what} has failed for {PATIENCE_S:g} s on full volumes")
            await self.pause(0.2)
