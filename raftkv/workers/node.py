"""The worker's end of the link to the node.

`NodeService` has the interface of the service layer, and forwards each request to the node. The requests of
one loop iteration are sent in one write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgspec

from raftkv.errors import RaftkvError
from raftkv.kv.machine import Machine
from raftkv.kv.operations import Command
from raftkv.kv.operations.put import Written
from raftkv.kv.record import Record
from raftkv.model import Applied
from raftkv.raft.proposals import Done
from raftkv.raft.protocol import WITH_FORWARDING
from raftkv.raft.status import Leadership
from raftkv.service.consensus import Consensus
from raftkv.service.kv_service import KVService
from raftkv.service.reads import Freshness
from raftkv.service.watches import Watches
from raftkv.service.writes import Origin, not_leading
from raftkv.workers.frames import (
    LINK,
    MESSAGE,
    Close,
    Count,
    Counted,
    Frames,
    FromWorker,
    Known,
    Leads,
    Read,
    Requests,
    Responses,
    Retire,
    Tokens,
    ToWorker,
    WatchEvents,
    Write,
    encode,
    frame,
    result_of,
)
from raftkv.workers.watches import HeldWatches

_decode = msgspec.msgpack.Decoder(ToWorker).decode

ReadDone = Callable[[Record | RaftkvError | None], None]


class Node(asyncio.Protocol):
    """The link. Each `on_*` callback handles one of the node's messages; `on_lost` handles a disconnect."""

    def __init__(self, period: Callable[[], int], who: Callable[[], str]) -> None:
        """For `period`, see `wire/pause_detector.py`. `who` returns the client of the last request."""
        self.machine = Machine()  # with the node's revision and tokens, and without data
        self.leadership = Leadership("follower", 0, None, None)
        self.ready = asyncio.Event()  # set once the leadership and tokens have arrived
        self.on_watch_events: Callable[[WatchEvents], None] = lambda response: None
        self.on_known: Callable[[Known], None] = lambda known: None
        self.on_count: Callable[[int], Counted] = lambda number: Counted(number, [], [], [])
        self.on_retire: Callable[[], None] = lambda: None
        self.on_close: Callable[[], None] = lambda: None
        self.on_lost: Callable[[], None] = lambda: None
        self._period = period
        self._who = who
        self._queued_in = 0  # the `period` in which the unsent requests were queued
        self.tokens = 0  # the number of the newest `Tokens`
        self.left_ms: int | None = None  # time left on the lease of the key just read
        self._last_write_number = 0
        self._last_read_number = 0
        self._writes: list[Write] = []
        self._reads: list[Read] = []
        self._waiting: dict[int, Callable[[Any], None]] = {}  # writes have numbers above 0, reads below
        self._frames = Frames()
        self._transport: asyncio.Transport

    @property
    def forwards_writes(self) -> bool:
        """May be out of date. If the node can't forward a write after all, it responds with NotLeader."""
        return self.leadership.level >= WITH_FORWARDING

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(frame(LINK))

    def connection_lost(self, error: Exception | None) -> None:
        self.on_lost()

    def close(self) -> None:
        self.on_lost = lambda: None
        self._transport.close()

    # --- requests ----------------------------------------------------------------------------------

    def write(self, command: Command, done: Done, *, timeout_s: float, caller: str, forward: bool) -> None:
        """`done` is called once."""
        self._flush_soon()
        number = self._last_write_number = self._last_write_number + 1
        self._waiting[number] = done
        self._writes.append((number, timeout_s, caller, command, forward))

    def read(
        self,
        key: bytes,
        freshness: Freshness,
        done: ReadDone,
        *,
        timeout_s: float,
        caller: str,
        any_size: bool,
        needs_value: bool = True,
    ) -> None:
        """`done` is called once, with the key's record, None if there is none, or an error. The record is
        empty if it is large and `any_size` is False. For `needs_value`, see `Lookup`."""
        self._flush_soon()
        number = self._last_read_number = self._last_read_number - 1
        self._waiting[number] = done
        stale = freshness.consistency == "stale"
        self._reads.append(
            (number, timeout_s, caller, key, freshness.max_staleness_ms, stale, any_size, needs_value)
        )

    def send(self, message: FromWorker) -> None:
        self._transport.write(frame(MESSAGE, encode(message)))

    def _flush_soon(self) -> None:
        if not self._writes and not self._reads:
            self._queued_in = self._period()
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Sends the queued requests, unless the process was paused: their clients have retried elsewhere."""
        writes, reads = self._writes, self._reads
        self._writes, self._reads = [], []
        if self._queued_in == self._period():
            self.send(Requests(self.tokens, self._who(), writes, reads))

    # --- messages from the node --------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        for _, payload in self._frames.take(data):
            match _decode(payload):
                case Responses() as responses:
                    self._on_responses(responses)
                case WatchEvents() as response:
                    self.on_watch_events(response)
                case Leads() as leads:
                    self.leadership = leads.leadership
                case Tokens() as message:
                    self._take_tokens(message)
                case Known() as known:
                    self.on_known(known)
                case Count() as count:
                    self.send(self.on_count(count.number))
                case Retire():
                    self.on_retire()
                case Close():
                    self.on_close()

    def _on_responses(self, responses: Responses) -> None:
        self.machine.revision = responses.revision
        waiting = self._waiting
        results = {number: (kind, data, replayed) for number, kind, data, replayed in responses.results}
        for first, revisions in responses.written:
            for number, revision in enumerate(revisions, first):
                if revision:
                    waiting.pop(number)((Applied(0, Written(abs(revision), revision < 0)),))
                else:
                    kind, data, replayed = results[number]
                    waiting.pop(number)((Applied(0, result_of(kind, data), replayed),))
        for first, count, failure in responses.failed:
            for number in range(first, first + count):
                waiting.pop(number)(failure.error())
        lease_times = dict(responses.left)
        for number, record in responses.found:
            self.left_ms = lease_times.get(number)
            waiting.pop(number)(record)

    def _take_tokens(self, message: Tokens) -> None:
        """The table gets a new version, so that the guard notices."""
        machine = Machine()
        machine.revision = self.machine.revision
        for key, record in zip(message.keys, message.records, strict=True):
            machine.tokens.table.set(key, record)
        self.machine = machine
        self.tokens = message.number
        self.ready.set()


class NodeService(KVService):
    """The service that a worker's server calls. It is only a proxy for the node's."""

    def __init__(self, node: Node, name: str) -> None:
        self.name = name
        self.retiring = False
        self.node = node
        self.values = None  # connections with large values are lent to the node
        self.consensus = cast(Consensus, node)  # a worker needs only the machine and the leadership
        self.check_leads = self._check_leads
        self.write_soon = self._write_soon
        self.held = HeldWatches(node.send, lambda turn: asyncio.get_running_loop().call_soon(turn))
        self.watches = cast(Watches, self.held)  # as far as a `WatchStream` needs it
        node.on_watch_events = self.held.responded

    def _check_leads(self, *, keyed: bool = False) -> None:
        """Like `Writes.check_leads`. The node checks again, since it may have newer information."""
        if not self.leads:
            raise not_leading(self.leadership, self.name, lambda: "")

    def _write_soon(
        self,
        commands: Sequence[Command],
        done: Done,
        *,
        timeout_s: float,
        size_bytes: int = 0,
        owner: str = "",
        forward: bool = False,
        origin: Origin | None = None,
        pipelined: bool = False,
    ) -> int:
        """Like `Writes.write_soon`, but a worker passes one command at a time."""
        if forward and not self.node.forwards_writes:
            self._check_leads()  # so that this process relays the request
        self.node.write(commands[0], done, timeout_s=timeout_s, caller=owner, forward=forward)
        return 1

    def lease_left_ms(self, lease: int) -> int | None:
        """Returns the time left on the lease of the key whose response is being built."""
        return self.node.left_ms

    def retire(self) -> None:
        self.retiring = True

    def drain(self) -> None:
        self.retire()
