"""Writes one snapshot without blocking the event loop. No I/O.

Taking an image of the state is instant. The event loop then reads the image in pages of a few hundred
records, and an executor thread encodes, compresses and writes them. The next page is read only once the last
one is written, so memory stays bounded.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.kv.image import Image
from raftkv.raft.ports import Ports
from raftkv.snapshot.codec import Manifest
from raftkv.snapshot.store import SnapshotWriter

# Reading one page blocks the event loop for about 0.1 ms.
PAGE_RECORDS = 250
# This leaves most of the CPU to clients: a million keys take 10 s.
RECORDS_PER_TICK = 2_000


class Throttle:
    """Limits the records that are read between two ticks, except while `is_lifted()`. It outlives a job, so
    that small snapshots which follow each other share the limit."""

    def __init__(self, is_lifted: Callable[[], bool]) -> None:
        self._is_lifted = is_lifted
        self._records_left = RECORDS_PER_TICK
        self._paused: Callable[[], None] | None = None  # the step that waits for the next tick

    def run(self, step: Callable[[], None]) -> None:
        """Calls `step` now or, if the limit is reached, at the next tick."""
        if self._records_left > 0 or self._is_lifted():
            step()
        else:
            self._paused = step

    def spend(self, records: int) -> None:
        self._records_left -= records

    def tick(self) -> None:
        self._records_left = RECORDS_PER_TICK
        step, self._paused = self._paused, None
        if step is not None:
            step()


class SnapshotJob:
    """`done` is called once, with the manifest of the durable snapshot or with the error."""

    def __init__(
        self,
        image: Image,
        writer: SnapshotWriter,
        *,
        ports: Ports,
        throttle: Throttle,
        done: Callable[[Manifest | BaseException], None],
    ) -> None:
        self.progress = 0.0  # the share of the records that has been read
        self._image = image
        self._writer = writer
        self._ports = ports
        self._throttle = throttle
        self._done = done

    @property
    def written_bytes(self) -> int:
        return self._writer.written_bytes

    def start(self) -> None:
        self._throttle.run(self._write_page)

    def _write_page(self) -> None:
        """Hands the next page to the thread, or commits the snapshot after the last one."""
        page = self._image.next_page(PAGE_RECORDS)
        self._throttle.spend(len(page))
        self.progress += len(page) / max(self._image.records_total, 1)
        if page:
            self._ports.run("snapshot", lambda: self._writer.write(page), self._page_written)
        else:
            self._ports.run("snapshot", self._writer.commit, self._finish)

    def _page_written(self, result: object) -> None:
        if isinstance(result, BaseException):
            self._finish(result)
        else:
            self._throttle.run(self._write_page)

    def _finish(self, result: Manifest | BaseException) -> None:
        self._image.close()
        if isinstance(result, BaseException):
            self._ports.run("snapshot", self._writer.abort, lambda _: None)
        self._done(result)
