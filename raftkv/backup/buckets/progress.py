"""Lets whoever waits for a read tell a slow one from a blocked one, and stop one that it no longer needs.

The duration of a read can't tell them apart: a megabyte takes 8 s at 1 Mbit/s. So backends report progress.
Files and S3 report bytes as they arrive. librados shows nothing of a request until it is complete, so it
offers a *probe* instead: a tiny request for the same object, which a slow link delivers, and a blocked object
does not. Splitting its reads would also show progress, but would multiply the latency of a busy Ceph.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final, TypeVar

from raftkv.errors import RaftkvError
from raftkv.system.threads import DaemonExecutor

T = TypeVar("T")

PIECE_BYTES: Final = 16 << 10  # Eight reads that share 1 Mbit/s each get this much in a second.
# The kernel reads this far ahead anyway, and after each piece the thread has to wait for the GIL.
FILE_PIECE_BYTES: Final = 128 << 10


class Abandoned(Exception):
    """Ends a job whose result nobody waits for. It says nothing about the store."""


class ReadProgress:
    """The progress of one job. Its thread and its monitor share it without a lock, because the monitor only
    needs to see that `steps` has changed."""

    def __init__(self) -> None:
        self.steps = 0
        self.is_abandoned = False
        self.probe: Callable[[], object] | None = None  # set during a request that can't report progress
        self._probing: Future[None] | None = None

    def run(self, job: Callable[[], T]) -> T:
        token = _current.set(self)
        try:
            return job()
        finally:
            _current.reset(token)

    def start_probe(self) -> None:
        """Probes the current request in the background, unless the previous probe is still waiting."""
        probe = self.probe
        if probe is not None and (self._probing is None or self._probing.done()):
            self._probing = DaemonExecutor(1, "raftkv-read-probe").submit(self._run_probe, probe)

    def _run_probe(self, probe: Callable[[], object]) -> None:
        with suppress(RaftkvError):  # The read reports its own error.
            probe()
            self.steps += 1


# The progress of the job in this thread. It can't be a field of the bucket, which several jobs share.
_current: Final[ContextVar[ReadProgress | None]] = ContextVar("read_progress", default=None)


def is_monitored() -> bool:
    return _current.get() is not None


def check_wanted() -> None:
    """Raises Abandoned if this thread's job should transfer no more."""
    if (progress := _current.get()) is not None and progress.is_abandoned:
        raise Abandoned


def read_stream(
    read: Callable[[int | None], bytes], size: int | None = None, piece_bytes: int = PIECE_BYTES
) -> bytes:
    """Returns `read(size)` of a file-like object, in pieces if the job is monitored. Raises Abandoned."""
    if (progress := _current.get()) is None:
        return read(size)
    pieces: list[bytes] = []
    while piece := read(piece_bytes if size is None else min(size, piece_bytes)):
        check_wanted()
        progress.steps += 1
        pieces.append(piece)
        if size is not None:
            size -= len(piece)
    return b"".join(pieces)


@contextmanager
def probed_by(probe: Callable[[], object]) -> Iterator[None]:
    """Surrounds a request that can't report its progress."""
    progress = _current.get() or ReadProgress()
    progress.probe = probe
    try:
        yield
    finally:
        progress.probe = None
    progress.steps += 1
