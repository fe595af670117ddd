"""An in-memory `Bucket`. Tests may read and modify `objects` directly."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from raftkv.backup.buckets.bucket import Register, version_of
from raftkv.errors import SnapshotMissing


class MemoryBucket:
    def __init__(self, url: str = "memory://store") -> None:
        self.url = url
        self.objects: dict[str, bytes] = {}

    def prepare(self) -> None: ...

    def close(self) -> None: ...

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        for name, data in objects:
            self.objects[name] = data

    def create(self, name: str, data: bytes) -> None:
        if name in self.objects:
            raise FileExistsError(name)
        self.objects[name] = data

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        if name not in self.objects:
            raise SnapshotMissing(f"there is no {name!r} in {self.url}")
        return self.objects[name][offset : None if size is None else offset + size]

    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            self.objects.pop(name, None)

    def names(self, prefix: str) -> list[str]:
        return sorted(name for name in self.objects if name.startswith(prefix))

    def load(self, name: str) -> Register | None:
        data = self.objects.get(name)
        return None if data is None else Register(version_of(data), data)

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        now = self.load(name)
        if (None if now is None else now.version) != version:
            return None
        self.objects[name] = data
        return version_of(data)

    def index_of_format_1(self) -> Mapping[str, bytes]:
        return {}

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        return False
