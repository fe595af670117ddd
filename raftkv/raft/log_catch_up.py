"""Sends a follower the entries that have left the leader's memory but are still in its journal. No I/O.

With a large state, the journal is far longer than the log in memory (`log_trimming.py`). Reading from it
spares a snapshot for a follower that was away for a while. It also lets a follower that does need a snapshot
catch up afterwards, although the cluster kept writing during the transfer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from raftkv.journal.reader import Cursor, EntriesRead
from raftkv.journal.wal import Wal
from raftkv.raft.core import Core
from raftkv.raft.ports import Ports
from raftkv.raft.progress import PROBE
from raftkv.raft.pysyncobj_adapter import APPEND_BYTES_MAX

log = logging.getLogger("raftkv.raft")


class LogCatchUp:
    """The leader's side; a follower receives ordinary entries. `handle` runs an input of the engine."""

    def __init__(
        self, core: Core, wal: Wal, ports: Ports, handle: Callable[[Callable[[], None]], None]
    ) -> None:
        self._core = core
        self._wal = wal
        self._ports = ports
        self._handle = handle
        self._reading: set[str] = set()  # the peers for which a read is running, at most one each
        self._cursors: dict[str, Cursor] = {}  # where the last read for each peer ended

    def replicate(self, peer: str) -> bool:
        """Sends `peer` a heartbeat now, and entries once they are read. Returns False, and sends nothing, if
        the journal no longer has them."""
        prev_term = self._prev_term(peer)
        if prev_term is None:
            return False
        self._core.replication.send_entries(peer, prev_term, [])
        self._read(peer)
        return True

    def _prev_term(self, peer: str) -> int | None:
        """Returns the term of the entry before the peer's next one, or None unless that is only on disk."""
        return self._wal.memory.evicted_term(self._core.next_index[peer] - 1)

    def _read(self, peer: str) -> None:
        """Starts reading the peer's next entries, unless its position is a guess or its window is full."""
        progress, index = self._core.replication.progress[peer], self._core.next_index[peer]
        if peer in self._reading or progress.state is PROBE or not progress.window_open:
            return
        self._reading.add(peer)
        bytes_max = min(APPEND_BYTES_MAX, progress.window.bytes)
        self._ports.run(
            "snapshot-read",
            self._wal.evicted_reader(index, bytes_max, self._cursors.get(peer)),
            lambda result: self._handle(lambda: self._send(peer, index, result)),
        )

    def _send(self, peer: str, index: int, result: EntriesRead | BaseException) -> None:
        """Sends what was read from `index` on, unless the role or the peer's position has changed
        meanwhile."""
        core = self._core
        self._reading.remove(peer)
        if not core.is_leader or peer not in core.replication.progress or core.next_index[peer] != index:
            return
        prev_term = self._prev_term(peer)
        if prev_term is None:  # a snapshot has replaced these entries meanwhile
            return
        if isinstance(result, BaseException):
            log.error("journal_read_failed node=%s index=%d error=%s", core.name, index, result)
            self._wal.memory.forget_evicted()  # so the follower gets a fresh snapshot
            return
        self._cursors[peer] = result.cursor
        core.replication.send_entries(peer, prev_term, result.entries)
        if self._prev_term(peer) is not None:
            self._read(peer)
