"""Applies log entries, and keeps those that touch very many keys from blocking the loop. No I/O.

Deleting millions of keys takes seconds. On the loop, that would stop the heartbeats and depose the leader. In
steps, readers would see half of a revision. So an executor thread applies such an entry to a copy of the
machine, and the copy's state then replaces the original's at once. Meanwhile the node sends heartbeats,
appends entries, and serves stale reads and watches from the state before the entry. Later entries, and the
linearizable reads that depend on them, wait.

The copy shares every block that the entry does not change. Whether an entry counts as long is each node's own
decision, and has no effect on the result.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command, Put
from raftkv.model import Applied
from raftkv.raft.ports import Ports

LONG_ENTRY_KEYS: Final = 20_000  # deleting as many takes about 10 ms


class Prepared(NamedTuple):
    machine: Machine  # the copy, after the entry
    results: list[Applied]


class LongEntries:
    """Applies entries on the event loop, and at most one long entry at a time on the snapshot thread.

    `handle` is `Engine.handle`. While `running`, nothing may be applied.
    """

    def __init__(
        self, machine: Callable[[], Machine], ports: Ports, handle: Callable[[Callable[[], None]], None]
    ) -> None:
        self.running = False
        self._machine = machine
        self._ports = ports
        self._handle = handle
        self._prepared: Prepared | None = None  # from the end of the thread's work until the next `apply`

    def apply(self, index: int, log_time_ms: int, commands: Sequence[Command]) -> list[Applied] | None:
        """Returns the results of the entry's commands, or None if the entry went to a thread. Then call it
        again with the same entry, once `running` is False."""
        machine = self._machine()
        if self._prepared is not None:
            copy, results = self._prepared
            self._prepared = None
            machine.swap(copy)
            self._ports.run("snapshot", copy.discard, lambda _: None)
            return results
        # Most commands are puts, which have no range, so they are spared the call.
        keys = sum([command.range_keys(machine) for command in commands if type(command) is not Put])
        if keys > LONG_ENTRY_KEYS:
            self._start(machine, index, log_time_ms, commands)
            return None
        apply = machine.apply
        return [apply(index, log_time_ms, command) for command in commands]

    def cancel(self) -> None:
        """Forgets the long entry, if any, because a snapshot that includes it replaces the state."""
        self.running, self._prepared = False, None

    def _start(self, machine: Machine, index: int, log_time_ms: int, commands: Sequence[Command]) -> None:
        copy = machine.copy()

        def work() -> Prepared:
            results = [copy.apply(index, log_time_ms, command) for command in commands]
            copy.seal()  # hashes the changes and adds them to the history
            return Prepared(copy, results)

        def finish(outcome: Prepared | BaseException) -> None:
            if isinstance(outcome, BaseException):
                raise outcome
            if machine is self._machine():  # Otherwise a snapshot has replaced it meanwhile.
                self.running, self._prepared = False, outcome

        self.running = True
        machine.expect_swap()
        self._ports.run("snapshot", work, lambda outcome: self._handle(lambda: finish(outcome)))
