"""Follows each write from its proposal, through a batch in the log, to its result. Sans-IO.

Commands that arrive while the disk writes one batch form the next batch. So one fsync and one message to each
follower serve them all. If a command's time is up before its batch, it never happens. After that, its entry
in the log decides: if the entry is applied here, the caller gets the result. If another leader's entry was
*committed* at that index, the command was not applied. Truncation alone proves nothing, because another
member may still hold the entry and be elected.

One look at all deadlines, every `EXPIRE_S`, is cheaper than a timer for each command.

Log time: the leader gives each batch a time in milliseconds. It starts from the newest time in its log, and
only its monotonic clock advances it. So log time never goes back, not even with a new leader.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence

import msgspec

from raftkv.errors import CommitTimeout, LeaderChanged, NoLeader, Overloaded, RaftkvError
from raftkv.kv.command import encode_entry
from raftkv.metrics import COUNT_BUCKETS, Histogram
from raftkv.model import Applied
from raftkv.raft.core import Core
from raftkv.raft.entries import COMMANDS

# One batch: small enough that applying it holds the loop for about 10 ms at most, large enough that the
# cost of an entry (some 50 µs on each node) vanishes. A single larger command still goes, alone.
BATCH_COMMANDS_MAX = 2_000
BATCH_BYTES_MAX = 1 << 20

EXPIRE_S = 0.05  # how late a caller may learn that its deadline has passed; 10,000 that wait cost 1% at that

Done = Callable[[Sequence[Applied] | RaftkvError], None]


class Ticket(msgspec.Struct, eq=False):
    """Commands that share one fate: they are proposed in one entry, in their order. `commands` is emptied
    once they stand in the log. A struct rather than a dataclass: one is made for every write, and costs a
    quarter."""

    commands: Sequence[bytes]
    count: int
    size: int  # bytes of all commands
    done: Done
    deadline: float  # on the engine's clock
    timeout_s: float

    def give_up(self, error: RaftkvError) -> None:
        """The caller learns that its time is up, and nothing after that."""
        done, self.done, self.deadline = self.done, _nobody, math.inf
        done(error)


class Proposals:
    """The leader's queue, and the batches of ours whose entries have not been applied yet."""

    def __init__(self, core: Core, clock: Callable[[], float], *, commands_max: int, bytes_max: int) -> None:
        self._core = core
        self._clock = clock
        self._commands_max = commands_max
        self._bytes_max = bytes_max
        self._waiting: deque[Ticket] = deque()
        self._waiting_commands = 0
        self._waiting_bytes = 0
        # index -> term -> tickets. A leader that was deposed and leads again may propose at an index where
        # callers of its earlier term still wait to learn what is committed there.
        self._proposed: dict[int, dict[int, list[Ticket]]] = {}
        self._look_at = float("-inf")  # when deadlines are due for another look
        self._log_time_ms = 0
        self._log_time_base = (0.0, 0)  # (clock, log time) when this node began to lead
        self.batch_commands = Histogram(COUNT_BUCKETS)

    @property
    def outstanding(self) -> int:
        """Commands whose callers wait for an answer."""
        return self._waiting_commands + sum(t.count for t in self._in_log() if t.done is not _nobody)

    def _in_log(self) -> Iterator[Ticket]:
        for by_term in self._proposed.values():
            for tickets in by_term.values():
                yield from tickets

    def add(self, commands: Sequence[bytes], done: Done, timeout_s: float = math.inf) -> None:
        """Queues commands for the next batch; only on a leader. There are fewer than a batch may have. `done`
        gets their results, in order, or what befell all of them. Raises Overloaded at the bound."""
        if self._waiting_commands >= self._commands_max or self._waiting_bytes >= self._bytes_max:
            raise Overloaded(
                f"{self._waiting_commands} writes of {self._waiting_bytes} bytes wait already "
                f"(at most {self._commands_max} and {self._bytes_max} bytes); try again shortly"
            )
        count, size = len(commands), sum(map(len, commands))
        self._waiting.append(Ticket(commands, count, size, done, self._clock() + timeout_s, timeout_s))
        self._waiting_commands += count
        self._waiting_bytes += size

    def expire(self) -> None:
        """Tells those whose time is up: what was still queued is certain not to happen; what stands in the
        log may yet."""
        now = self._clock()
        if now < self._look_at:
            return
        self._look_at = now + EXPIRE_S
        for ticket in [each for each in self._waiting if each.deadline <= now]:
            ticket.give_up(
                Overloaded(f"the write was still queued after {ticket.timeout_s:g} s and was withdrawn")
            )
        for ticket in [each for each in self._in_log() if each.deadline <= now]:
            ticket.give_up(
                CommitTimeout(
                    f"the write was not committed within {ticket.timeout_s:g} s; it may yet be: ask "
                    "again under its idempotency key, or read the key"
                )
            )

    def lead(self, log_time_ms: int) -> None:
        """This node's no-op is applied: it leads, and `log_time_ms` is the newest stamp in its log."""
        self._log_time_base = (self._clock(), log_time_ms)
        self._log_time_ms = log_time_ms

    def flush(self) -> bool:
        """Appends one batch of what waits to the leader's log; True if there was any."""
        if not self._waiting:
            return False
        tickets, commands = self._take_batch()
        if not tickets:
            return False
        payload = encode_entry(self._now_ms(), commands, COMMANDS)
        self._append(payload, tickets)
        self.batch_commands.add(len(commands))
        return True

    def append_alone(self, payload: bytes, done: Done, timeout_s: float = math.inf) -> None:
        """Appends an entry that is no batch of commands; `done` learns how it went as for a command."""
        self._append(payload, [Ticket((), 1, 0, done, self._clock() + timeout_s, timeout_s)])

    def _append(self, payload: bytes, tickets: list[Ticket]) -> None:
        index = self._core.append(payload)
        self._proposed.setdefault(index, {})[self._core.term] = tickets

    def append_commands(self, commands: Sequence[bytes]) -> None:
        """Appends the leader's own commands as one entry, ahead of all that are queued."""
        self._core.append(encode_entry(self._now_ms(), commands, COMMANDS))

    def _take_batch(self) -> tuple[list[Ticket], list[bytes]]:
        tickets: list[Ticket] = []
        commands: list[bytes] = []
        waiting = self._waiting
        count = size = 0
        while waiting:
            ticket = waiting[0]
            whole = count + ticket.count > BATCH_COMMANDS_MAX or size + ticket.size > BATCH_BYTES_MAX
            if whole and tickets:
                break
            waiting.popleft()
            self._waiting_commands -= ticket.count
            self._waiting_bytes -= ticket.size
            if ticket.done is _nobody:
                continue
            count += ticket.count
            size += ticket.size
            tickets.append(ticket)
            commands += ticket.commands
            ticket.commands = ()
        return tickets, commands

    @property
    def log_time_ms(self) -> int:
        """Of this moment; for a leader."""
        return self._now_ms()

    def _now_ms(self) -> int:
        began, base = self._log_time_base
        self._log_time_ms = max(self._log_time_ms, base + int((self._clock() - began) * 1000))
        return self._log_time_ms

    def applied(self, index: int, term: int, results: Sequence[Applied]) -> None:
        """The entry (index, term) was applied here. Callers that wait for this index get their answers."""
        by_term = self._proposed.pop(index, None)
        if by_term is None:
            return
        for proposed_term, tickets in by_term.items():
            if proposed_term == term:
                _answer(tickets, results)
            else:
                refusal = NoLeader(f"another leader's entry was committed at index {index} instead")
                for ticket in tickets:
                    ticket.done(refusal)

    def skipped_to(self, index: int) -> None:
        """A snapshot took the state past entries up to `index`: their commands' fate can't be told."""
        unknown = LeaderChanged("the node caught up through a snapshot while the write was on its way")
        for at in [at for at in self._proposed if at <= index]:
            for tickets in self._proposed.pop(at).values():
                for ticket in tickets:
                    ticket.done(unknown)

    def refuse_waiting(self, error: RaftkvError) -> None:
        """What waits was never in the log: refused, and certain not to happen."""
        waiting, self._waiting = self._waiting, deque()
        self._waiting_commands = self._waiting_bytes = 0
        for ticket in waiting:
            ticket.done(error)


def _answer(tickets: list[Ticket], results: Sequence[Applied]) -> None:
    at = 0
    for ticket in tickets:
        ticket.done(results[at : at + ticket.count])
        at += ticket.count
    assert at == len(results)


def _nobody(_: object) -> None:
    """The caller has its answer already."""
