"""The node's end of a link, which executes a worker's requests.

The requests of one iteration of the worker's loop arrive as one message. Those with the same timeout and
caller go to the service together, like the lines of a batch. Their responses are also sent as one message.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from time import monotonic

import msgspec

from raftkv.access.guard import Guard
from raftkv.errors import InternalError, Overloaded, RaftkvError
from raftkv.http.app import ApiServer
from raftkv.kv.operations import Command, Get
from raftkv.kv.operations.put import Written
from raftkv.kv.record import is_reference, lease
from raftkv.kv.tokens import RECORDS_MAX
from raftkv.raft.status import Leadership
from raftkv.service.kv_service import LONG_BYTES
from raftkv.service.reads import Freshness
from raftkv.service.writes import Outcome
from raftkv.workers.frames import (
    MESSAGE,
    PIECE_BYTES,
    Close,
    Count,
    Counted,
    Denied,
    Failure,
    FromWorker,
    Known,
    Leads,
    LookUpToken,
    Message,
    PollWatches,
    Read,
    Requests,
    Responses,
    Retire,
    Tokens,
    WatchEvents,
    Write,
    encode,
    encode_result,
    frame,
)
from raftkv.workers.watchers import WorkerWatcher, WorkerWatchers

log = logging.getLogger("raftkv.http")

RECORD_BYTES_MAX = 4 << 10  # for a record that is queued behind other pipelined responses
FOUND_BYTES_MAX = 1 << 20  # of records in one message
STATE_POLL_S = 0.02  # between polls for state to send to the worker; changes are not signaled
REPORT_TIMEOUT_S = 1.0  # for a worker to report its metrics

_decode = msgspec.msgpack.Decoder(FromWorker).decode
_write_group = itemgetter(1, 2, 4)  # the timeout, caller and `forward` of a `Write`
_read_group = itemgetter(1, 4, 5)  # the timeout and freshness of a `Read`


class Link:
    """The link to one worker. It is registered as a connection of the server, so that a process pause drops
    it too: requests that waited in it during the pause must not be executed."""

    def __init__(self, server: ApiServer, transport: asyncio.Transport) -> None:
        self._server = server
        self._service = server.service
        self._transport = transport
        self._period = server.pauses.period()
        self._leadership: Leadership | None = None  # as last sent to the worker
        self._tokens: tuple[object, int] = (None, 0)  # the token table and version last sent
        self._tokens_number = 0
        self._counts: dict[int, asyncio.Future[Counted]] = {}
        self._closing = self._lost = False
        self._state_timer: asyncio.TimerHandle
        self._paused = self._retired = False
        self._out: list[Message] = []  # to send before the responses
        self._written: list[tuple[int, list[int]]] = []
        self._results: list[tuple[int, str, bytes, bool]] = []
        self._failed: list[tuple[int, int, Failure]] = []
        self._fresh_reads: list[Read] = []  # reads for which the state is fresh enough
        self._long_reads: dict[str, deque[tuple[float, int, bytes]]] = {}  # large reads: see `_send_long`
        self._has_room = asyncio.Event()  # the worker has read what was sent
        self._has_room.set()
        self._flush_scheduled = False
        self._watchers = WorkerWatchers(self._service.watches, self._send_events)
        server.connections.add(self)
        self._poll_state()

    # --- requests from the worker -------------------------------------------------------------------

    def take(self, payload: bytes) -> None:
        if self._server.pauses.period() != self._period:
            self.drop()
            return
        match _decode(payload):
            case Requests() as requests:
                self._on_requests(requests)
            case PollWatches() as polls:
                for poll in polls.wanted:
                    WorkerWatcher(self._watchers, *poll)
            case LookUpToken() as lookup:
                self._server.start(self._identify(lookup.authorization, lookup.address))
            case Denied() as denied:
                error = denied.error.error()
                self._server.admission.audit.denied(denied.who, denied.what, error, denied.request_id)
            case Counted() as counted:
                waiting = self._counts.get(counted.number)
                if waiting is not None and not waiting.done():
                    waiting.set_result(counted)

    def _on_requests(self, requests: Requests) -> None:
        self._server.last_client = requests.who
        guard = self._server.admission.guard
        if guard is None or self._has_current_tokens(requests.tokens):
            self._execute(requests.writes, requests.reads)
            return
        for write in requests.writes:
            if self._reauthorize(guard, write, write[3]):
                self._execute([write], [])
        for read in requests.reads:
            if self._reauthorize(guard, read, Get(read[3])):
                self._execute([], [read])

    def _reauthorize(self, guard: Guard, request: Write | Read, operation: Command | Get) -> bool:
        """Reauthorizes a request that the worker admitted with outdated tokens, and fails it if denied."""
        try:
            operation.permit(guard.by_id(request[2]))
        except RaftkvError as error:
            self._fail(request[0], error)
            return False
        return True

    def _execute(self, writes: Sequence[Write], reads: Sequence[Read]) -> None:
        """The writes must have consecutive numbers."""
        for (timeout_s, caller, forward), matching in groupby(writes, _write_group):
            group = list(matching)
            commands = [entry[3] for entry in group]
            self._service.writes.write_all(
                commands,
                self._service.resolving(partial(self._on_written, group[0][0]), timeout_s),
                timeout_s=timeout_s,
                size_bytes=sum([command.size_bytes for command in commands]),
                owner=caller,
                forward=forward,
            )
        for (timeout_s, staleness_ms, stale), alike in groupby(reads, _read_group):
            freshness = Freshness("stale" if stale else "linearizable", None, staleness_ms)
            self._read(list(alike), freshness, timeout_s)

    # --- writes ------------------------------------------------------------------------------------

    def _on_written(self, first: int, offset: int, count: int, outcome: Outcome) -> None:
        first += offset
        if isinstance(outcome, RaftkvError):
            self._fail(first, outcome, count)
            return
        revisions = []
        for number, applied in enumerate(outcome, first):
            result = applied.result
            if type(result) is Written and result.previous is None and not applied.replayed:
                revisions.append(-result.revision if result.created else result.revision)
            else:
                revisions.append(0)
                self._results.append((number, *encode_result(result), applied.replayed))
        self._written.append((first, revisions))
        self._flush_soon()

    def _fail(self, first: int, error: RaftkvError, count: int = 1) -> None:
        self._failed.append((first, count, Failure.of(error)))
        self._flush_soon()

    # --- reads -------------------------------------------------------------------------------------

    def _read(self, reads: list[Read], freshness: Freshness, timeout_s: float) -> None:
        def done(error: RaftkvError | None) -> None:
            if error is None:
                self._fresh_reads += reads
                self._flush_soon()
            else:
                for read in reads:
                    self._fail(read[0], error)

        try:
            self._service.read_barrier_soon(freshness, done, timeout_s=timeout_s, count=len(reads))
        except RaftkvError as error:
            done(error)

    def _read_records(self) -> list[tuple[int, bytes | None]]:
        """Looks up as many keys as fit in one message, at the revision that the message reports."""
        lookup = self._service.machine.lookup
        records: list[tuple[int, bytes | None]] = []
        size = count = 0
        for number, timeout_s, caller, key, _, _, any_size, needs_value in self._fresh_reads:
            count += 1
            record = lookup(key)
            if record is not None and is_reference(record):
                cached = self._service.resolver.cached(record, LONG_BYTES)
                if cached is None and not needs_value:
                    cached = record
                if cached is None and any_size:
                    self._server.start(self._send_cold(number, key, caller, timeout_s))
                    continue
                record = cached or b""
            if record is not None:
                if len(record) > RECORD_BYTES_MAX and not any_size:
                    record = b""
                elif len(record) > LONG_BYTES:
                    self._wait_for_turn(caller, (monotonic() + timeout_s, number, key))
                    continue
                size += len(record)
            records.append((number, record))
            if size > FOUND_BYTES_MAX:
                break
        del self._fresh_reads[:count]
        return records

    def _lease_times(self, records: list[tuple[int, bytes | None]]) -> list[tuple[int, int]]:
        """Returns the remaining lease times for `Responses.left`."""
        leases = [(number, lease(record)) for number, record in records if record]
        lease_times = [(number, self._service.lease_left_ms(id)) for number, id in leases if id]
        return [(number, remaining_ms) for number, remaining_ms in lease_times if remaining_ms is not None]

    def _wait_for_turn(self, caller: str, read: tuple[float, int, bytes]) -> None:
        if not self._long_reads:
            self._server.start(self._send_long())
        self._long_reads.setdefault(caller, deque()).append(read)

    async def _send_long(self) -> None:
        """Sends large records one at a time. Each takes a scheduler turn, as if the node served the client
        itself, and waits until the worker has read the previous one. This keeps small responses from queueing
        behind another client's many large ones."""
        while self._long_reads:
            caller = next(iter(self._long_reads))
            deadline, number, key = self._long_reads[caller][0]
            if monotonic() < deadline:
                await self._has_room.wait()
                await asyncio.sleep(0)  # lets the node read the worker's new requests first
                await self._server.pipeline.turns.take(caller)
            if self._lost:
                return
            reads = self._long_reads.pop(caller)
            reads.popleft()
            if reads:
                self._long_reads[caller] = reads  # moves the caller to the back of the queue
            if monotonic() < deadline:
                record = self._service.machine.lookup(key)
                if record is None or not is_reference(record):
                    self._send_record(number, record)
                else:
                    self._server.start(self._send_cold(number, key, caller, deadline - monotonic()))
            else:
                detail = "this request waited too long behind other large values; try again shortly"
                self._fail(number, Overloaded(detail))

    async def _send_cold(self, number: int, key: bytes, caller: str, timeout_s: float) -> None:
        """Other reads do not queue behind this one, which may wait for the store."""
        try:
            if self._service.has_long_value(key):
                await self._server.pipeline.turns.take(caller)
            await self._has_room.wait()
            self._send_record(number, await self._service.lookup(key, timeout_s))
        except RaftkvError as error:
            self._fail(number, error)
        except Exception:  # The worker's client gets a response even after a bug.
            log.exception("internal_error read=cold")
            self._fail(number, InternalError("the read hit a bug; the node's log has the details"))

    def _send_record(self, number: int, record: bytes | None) -> None:
        records = [(number, record)]
        self.send(Responses(self._service.machine.revision, [], [], [], records, self._lease_times(records)))
        self._flush()

    # --- watches -----------------------------------------------------------------------------------

    def _send_events(self, response: WatchEvents) -> None:
        """Sends large messages one at a time, so that they don't delay small responses."""
        self.send_state()  # the worker needs current tokens to authorize its watches
        self.send(response)
        if len(response.message) > PIECE_BYTES:
            self._watchers.paused = True
            asyncio.get_running_loop().call_soon(self._resume_watches)

    def _resume_watches(self) -> None:
        if not self._paused:
            self._watchers.resume()

    # --- state updates for the worker ---------------------------------------------------------------

    def _poll_state(self) -> None:
        self.send_state()
        self._state_timer = asyncio.get_running_loop().call_later(STATE_POLL_S, self._poll_state)

    def send_state(self) -> None:
        """Sends any change of leadership or tokens, and announces the node's shutdown."""
        if self._server.closing and not self._retired:
            self._retired = True
            self.send(Retire())
        leadership = self._service.leadership
        if leadership is not self._leadership:
            self._leadership = leadership
            self.send(Leads(leadership))
        tokens = self._service.machine.tokens
        if self._tokens[1] != tokens.version or self._tokens[0] is not tokens:
            self._tokens = tokens, tokens.version
            self._tokens_number += 1
            keys, records, _ = tokens.table.read(b"", None, RECORDS_MAX)
            self.send(Tokens(self._tokens_number, list(keys), list(records)))

    def _has_current_tokens(self, number: int) -> bool:
        self.send_state()
        return number == self._tokens_number

    async def _identify(self, authorization: str, address: str) -> None:
        guard = self._server.admission.guard
        if guard is None:
            return
        try:
            timeout_s = float(self._server.limits.timeout_seconds)
            caller = await guard.identify(authorization, timeout_s=timeout_s, address=address)
        except RaftkvError:
            return  # the node has already sent the client the error
        self.send_state()
        expires_s = caller.expires_s if caller.origin is not None else None
        self.send(Known(authorization, caller.id, expires_s))

    async def count(self) -> Counted | None:
        """Fetches the worker's metrics. Returns None if it doesn't respond in time."""
        number = len(self._counts) and max(self._counts) + 1
        waiting: asyncio.Future[Counted] = asyncio.get_running_loop().create_future()
        self._counts[number] = waiting
        self.send(Count(number))
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_S):
                return await waiting
        except OSError:  # includes TimeoutError
            return None
        finally:
            self._counts.pop(number, None)

    # --- sending -----------------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        self._out.append(message)
        self._flush_soon()

    def _flush_soon(self) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        if self._lost:
            return
        self.send_state()
        if self._written or self._results or self._failed or self._fresh_reads:
            records = self._read_records() if self._fresh_reads and not self._paused else []
            revision = self._service.machine.revision
            lease_times = self._lease_times(records)
            self._out.append(
                Responses(revision, self._written, self._results, self._failed, records, lease_times)
            )
            self._written, self._results, self._failed = [], [], []
        out, self._out = self._out, []
        self._transport.write(b"".join([frame(MESSAGE, encode(message)) for message in out]))
        self._flush_scheduled = False
        if self._fresh_reads and not self._paused:
            self._flush_soon()

    def pause(self) -> None:
        """Applies backpressure: stops reading from the worker until it has caught up."""
        self._paused = self._watchers.paused = True
        self._has_room.clear()
        self._transport.pause_reading()

    def resume(self) -> None:
        self._paused = False
        self._has_room.set()
        self._transport.resume_reading()
        # Let the node read the worker's new requests first.
        asyncio.get_running_loop().call_soon(self._resume_watches)
        self._flush_soon()

    # --- as one of the server's connections --------------------------------------------------------

    def check_timeouts(self, now: float) -> None:
        """Does nothing, since a link has no client timeouts."""

    def flush(self) -> None:
        """Does nothing, since a link schedules its own flushes."""

    def close_if_idle(self) -> None:
        """Asks the worker to close the link once its clients have their responses."""
        if not self._closing:
            self._closing = True
            self.send(Close())

    def abort(self) -> None:
        self._transport.abort()

    def drop(self) -> None:
        self._transport.abort()

    def lost(self) -> None:
        """Cleans up after a disconnect. The worker's writes continue, but their outcomes are discarded."""
        self._lost = True
        self._has_room.set()
        self._state_timer.cancel()
        self._watchers.close()
        self._server.connections.discard(self)
        for waiting in [future for future in self._counts.values() if not future.done()]:
            waiting.set_exception(ConnectionResetError("the worker is gone"))
