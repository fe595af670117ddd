"""This node's cache of offloaded values, and the reads that fill it.

Values are cached by their digest. So an entry can never be stale, nothing has to be invalidated, and a value
stays cached when it moves to another object. Concurrent misses of one value share one read, and values that
lie close together in an object, as those of a list do, are fetched with one read.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from operator import attrgetter
from typing import Final

from raftkv.backup.tiered.objects import PART_BYTES, Objects, Part
from raftkv.errors import StoreUnavailable
from raftkv.model import Reference
from raftkv.system.clock import Deadline, seconds_until

Values = dict[bytes, bytes]  # by digest
Read = asyncio.Future[Values]  # Several requests may share one, so none of them may cancel it.
Submit = Callable[[Callable[[Objects], Values], Part], Read]

ENTRY_BYTES: Final = 200  # the digest, the headers of two bytes objects, and a slot of the OrderedDict
GAP_BYTES_MAX: Final = 32 << 10  # Reading past a smaller gap is cheaper than another call to the store.
READ_BYTES_MAX: Final = 1 << 20  # The limit for one read that fetches several values.
READS_AT_ONCE: Final = 16  # The limit for one request, so that the reads of others queue behind only a few.
# At most this many requests that need more than `READS_AT_ONCE` reads run concurrently, since each keeps its
# first values in memory until it has the last.
LONG_FETCHES_MAX: Final = 4
PENDING_MAX: Final = 50_000  # The limit for values that wait for a read. Only a hung store reaches it.


class Cache:
    """A least-recently-used cache. `submit` runs a job in a thread. `hits` and `misses` count values."""

    def __init__(self, submit: Submit, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0  # The size of the values, plus ENTRY_BYTES for each; at most `bytes_max`
        self.hits = 0
        self.misses = 0
        self._submit = submit
        self._values: OrderedDict[bytes, bytes] = OrderedDict()  # by digest, the least recently used first
        self._pending: dict[bytes, Read] = {}  # by digest, the read in progress that will deliver the value
        self._long_fetches = asyncio.Semaphore(LONG_FETCHES_MAX)

    def get(self, digest: bytes) -> bytes | None:
        """Returns a cached value. A miss is counted only once the value is fetched."""
        value = self._values.get(digest)
        if value is not None:
            self._values.move_to_end(digest)
            self.hits += 1
        return value

    async def fetch(
        self, references: Iterable[Reference], *, deadline: Deadline, keep: bool = True
    ) -> Values:
        """Returns the values. A scan passes `keep=False`, so that it does not evict the working set.

        Raises StoreUnavailable or ValueLost."""
        values: Values = {}
        missing: list[Reference] = []
        for digest, reference in {each.digest: each for each in references}.items():
            if (value := self.get(digest)) is not None:
                values[digest] = value
            else:
                missing.append(reference)
        if not missing:
            return values
        self.misses += len(missing)
        runs = list(_runs(missing))
        try:
            async with asyncio.timeout(seconds_until(deadline)):
                async with self._long_fetches if len(runs) > READS_AT_ONCE else nullcontext():
                    for at in range(0, len(runs), READS_AT_ONCE):
                        await self._read_into(values, runs[at : at + READS_AT_ONCE], keep)
        except TimeoutError:
            raise store_timed_out() from None
        return values

    def start_read(self, reference: Reference) -> Read | None:
        """Like `fetch` for one value, without the cost of a task. Returns None if the value is cached, or if
        too many are pending."""
        digest = reference.digest
        if digest in self._values or len(self._pending) >= PENDING_MAX:
            return None
        self.misses += 1
        if digest not in self._pending:
            self._start([reference], keep=True)
        return self._pending[digest]

    async def _read_into(self, values: Values, runs: Sequence[Sequence[Reference]], keep: bool) -> None:
        """Joins the reads in progress, starts one for the rest of each run, and waits for all of them."""
        pending = self._pending
        reads: dict[bytes, Read] = {}
        for run in runs:
            if new := [each for each in run if each.digest not in pending]:
                self._start(new, keep=keep)
            reads.update((each.digest, pending[each.digest]) for each in run)
        for digest, read in reads.items():
            values[digest] = (await asyncio.shield(read))[digest]

    def _start(self, run: Sequence[Reference], *, keep: bool) -> None:
        if len(self._pending) >= PENDING_MAX:
            raise StoreUnavailable(
                "too many values are waiting for the backup store; try again shortly", reason="overloaded"
            )
        read = self._submit(partial(read_by_digest, run), (run[0].object, run[0].offset // PART_BYTES))
        read.add_done_callback(partial(self._finished, run, keep))
        for each in run:
            self._pending[each.digest] = read

    def _finished(self, run: Sequence[Reference], keep: bool, read: Read) -> None:
        for each in run:
            del self._pending[each.digest]
        if not read.cancelled() and read.exception() is None and keep:
            for digest, value in read.result().items():
                self._add(digest, value)

    def _add(self, digest: bytes, value: bytes) -> None:
        size = len(value) + ENTRY_BYTES
        if size > self.bytes_max or digest in self._values:
            return
        self._values[digest] = value
        self.bytes += size
        while self.bytes > self.bytes_max:
            _, evicted = self._values.popitem(last=False)
            self.bytes -= len(evicted) + ENTRY_BYTES


def when_read(read: Read, done: Callable[[Values | Exception], None], deadline: Deadline) -> None:
    """Calls `done` once, with the values or an error, possibly before this returns."""

    def report() -> None:
        error = read.exception()
        done(error if isinstance(error, Exception) else read.result())

    def finished(_: object) -> None:
        timer.cancel()
        report()

    def expired() -> None:
        timer.cancel()  # It refers to this function, and that cycle would keep `done` in memory.
        if not read.done():
            read.remove_done_callback(finished)
            done(store_timed_out())

    if read.done():
        report()
    else:
        timer = asyncio.get_running_loop().call_later(seconds_until(deadline), expired)
        read.add_done_callback(finished)


def store_timed_out() -> StoreUnavailable:
    return StoreUnavailable(
        "the value is offloaded to the backup store, which has not responded in time", reason="timed_out"
    )


def _runs(references: list[Reference]) -> Iterator[list[Reference]]:
    """Groups the references into *runs*, each of which one ranged read can fetch."""
    first, *others = sorted(references, key=attrgetter("object", "offset"))
    run = [first]
    for each in others:
        last = run[-1]
        is_near = each.object == last.object and each.offset - last.offset - last.length <= GAP_BYTES_MAX
        if not is_near or each.offset + each.length - run[0].offset > READ_BYTES_MAX:
            yield run
            run = []
        run.append(each)
    yield run


def read_by_digest(run: Sequence[Reference], objects: Objects) -> Values:
    """Returns values of one object, with a single read. Runs in a thread."""
    return dict(zip((each.digest for each in run), objects.read_values(run), strict=True))
