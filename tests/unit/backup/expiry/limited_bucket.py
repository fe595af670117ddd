"""A bucket that can become full."""

from raftkv.errors import StoreUnavailable
from tests.sim.bucket import MemoryBucket


class LimitedBucket(MemoryBucket):
    """Like a directory, it writes the new content of a register before it frees the old."""

    capacity = 1 << 40
    BLOCK_BYTES = 4096

    def used(self):
        return sum(self._allocated(data) for data in self.objects.values())

    def _allocated(self, data):
        return -(-len(data) // self.BLOCK_BYTES) * self.BLOCK_BYTES

    def _allocate(self, data):
        if self.used() + self._allocated(data) > self.capacity:
            raise StoreUnavailable("no space left on device", reason="full")

    def write(self, objects):
        for name, data in objects:
            self.create(name, data)

    def create(self, name, data):
        self._allocate(data)
        super().create(name, data)

    def swap(self, name, data, version):
        self._allocate(data)
        return super().swap(name, data, version)
