"""`/v1/batch`: reads one operation per line, and responds with one line for each, in the same order.

Lines are proposed in order without waiting for each other, up to a limit on lines and bytes. A `get` waits
for the lines before it, and later lines wait for the `get`, so that it sees exactly the earlier ones. At the
limit, or if the client stops reading responses, backpressure stops the body. So neither side has to keep the
whole batch in memory.

Lines that arrive together are parsed, admitted and proposed together, because a line on its own would cost as
much as a request. Each still has its own status, code and outcome, and an error in one doesn't affect the
others. They share one `timeout`, however often they wait for earlier lines. A batch's `Idempotency-Key` and
lock apply to each line that has none of its own.

Consecutive gets share a read barrier, but only if all of them had arrived before it began. A get that arrives
later may have been sent after another leader acknowledged a write, which the barrier does not cover.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import deque
from collections.abc import AsyncIterator, Sequence
from functools import partial
from itertools import repeat
from traceback import clear_frames
from typing import Any, cast

from msgspec.structs import astuple, replace

from raftkv.api.pipeline.authorization import audit_denial, audit_operation, check_auditable, permit
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.request import Request, Streamed, check_media_type
from raftkv.api.pipeline.writes import fence_of, prepare
from raftkv.api.rest.keyspace.batch_lines import Line, RawLine, lines_of, parse_lines
from raftkv.api.wire.body import Body
from raftkv.api.wire.headers import parse_idempotency_key
from raftkv.api.wire.parsing import over_limit, quoted
from raftkv.api.wire.problems import KeyNotFound, problem, rejection, status_of
from raftkv.api.wire.responses import JSON, NDJSON, Response, encode_json, envelope, result_body
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest, BodyTooLarge, InternalErrorOnWrite, Overloaded, RaftkvError
from raftkv.kv import record
from raftkv.kv.operations import Command, Get
from raftkv.kv.operations.put import ImportedPut, LeasedPut, Written
from raftkv.model import Applied
from raftkv.service.consensus import WriteOutcome
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.service.writes.offloaded import may_be_overtaken
from raftkv.system.clock import Deadline, seconds_until

# Limits on the lines that are proposed together: enough to amortize their shared cost, but few enough that
# other work can run and several parts are in flight at once.
PART_LINES_MAX = 256
PART_BYTES_MAX = 256 << 10
# Lines that write nothing need not wait for anything. So other work runs after this many of them, or after
# `PART_BYTES_MAX` of their responses. Either takes about a millisecond.
UNPAUSED_LINES_MAX = 64

# The types of `Line.operation` that are not proposed. It is None in the last line of an export, which is
# accepted so that an export can be sent as a batch.
NOT_WRITES = (Get, type(None))

# The limit for the lines and responses of one batch; the line count has its own limit.
BYTES_IN_FLIGHT_MAX = 8 << 20
OUTPUT_BYTES = 16 << 10  # responses are sent in pieces of about this size
# An unfinished line is charged 1/16 more than its bytes. The measured overhead is up to 3%.
OVERHEAD_DIVISOR = 16

log = logging.getLogger("raftkv.http")


async def batch(request: Request) -> Streamed:
    check_media_type(request, NDJSON, JSON, "application/jsonl", "application/octet-stream")
    # A malformed idempotency key or lock is an error of the whole batch, not of each line.
    parse_idempotency_key(request.headers)
    fence_of(request)
    request.check_writable()
    request.body.send_continue()  # the response starts before the body is read
    await request.body.verify_ahead()
    request.recheck_rights()
    return Streamed(Response(200, content_type=NDJSON), BatchRunner(request).responses())


class BatchRunner:
    """Executes one batch. A task reads the lines and starts them, their outcomes go to the *window*, a
    bounded queue of the lines in progress, and `responses` yields what leaves the window."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._service = request.service
        self._idempotency_key = parse_idempotency_key(request.headers)
        self._window = _LineWindow(request.body, request.limits)
        # Whether a read barrier has passed that began after the current lines had arrived, and after the
        # batch's last write had its response.
        self._has_passed_barrier = False
        self._unpaused_lines = self._unpaused_bytes = 0

    async def responses(self) -> AsyncIterator[bytes]:
        """Yields the responses. An error in a line becomes that line's response. An error in the body is
        reported in a final line, and closes the connection."""
        disconnected = False
        try:
            async with asyncio.TaskGroup() as group:
                reading = group.create_task(self._read())
                while responses := await self._window.take():
                    yield responses
        except* GeneratorExit as closed:  # at a yield: the client is gone, and the group has ended its task
            clear_frames(closed.__traceback__)  # It forms a cycle with the task group's frame.
            disconnected = True
        finally:
            self._window.end_output()
        failure = None if disconnected else reading.result()
        if failure is not None:
            # Other errors concern only the unread lines, but a wrong digest concerns the executed ones too.
            is_mismatch = isinstance(failure, BadRequest) and not self._request.body.failed
            outcome = "unknown" if is_mismatch and self._window.lines_added else failure.outcome
            yield _error_line(self._request, failure, outcome=outcome)
            raise failure

    async def _read(self) -> RaftkvError | None:
        """Starts each line as it arrives. Returns the error if the body can't be read to its end."""
        failure = None
        limits = self._request.limits
        try:
            async for lines in lines_of(self._pieces(), limits.batch_line_bytes_max):
                await self._start_all(lines)
                del lines  # They are no longer charged to the budget, so don't keep them for an idle client.
        except RaftkvError as error:
            failure = error.bare()
        except ConnectionError:
            pass  # the client is gone; writes continue, and the next send ends this batch
        self._window.end_input()
        return failure

    async def _pieces(self) -> AsyncIterator[bytes]:
        """Yields the body, and accounts for the memory that this batch holds."""
        async for piece in self._request.body.pieces():
            self._window.note_received(piece)
            yield piece

    async def _start_all(self, lines: Sequence[RawLine]) -> None:
        self._has_passed_barrier = False
        lines_max = min(self._request.limits.batch_in_flight_max, PART_LINES_MAX)
        for number, part in enumerate(cut_into_parts(lines, lines_max)):
            # If the window has space for all parts, nothing else yields, and Raft's heartbeats would be
            # delayed.
            if number:
                await asyncio.sleep(0)
            await self._start(part)

    async def _start(self, lines: Sequence[RawLine]) -> None:
        """Waits until there is space, and starts the lines in order.

        Consecutive writes are proposed together. Three kinds of lines interrupt them, and have their response
        before the next line starts:

        - A line that writes nothing.
        - A write that may have to be proposed again with an offloaded value, which later ones would overtake.
        - A write whose lock takes long to check.
        """
        await self._window.wait_for_capacity(len(lines), sum(map(len, lines)))
        self._request.restart_deadline(self._request.timeout_s)
        self._request.endpoint.times.lines += len(lines)
        together: list[Line] = []  # writes that have yet to be proposed
        for parsed_line in _parse(lines, self._request.limits):
            line = self._admit(parsed_line, number=self._window.lines_added + len(together) + 1)
            if isinstance(line, RaftkvError) or isinstance(line.operation, NOT_WRITES):
                self._write_and_clear(together)
                await self._add_response(await self._respond_without_write(line))
            elif may_be_overtaken(line.operation, self._service.machine):
                self._write_and_clear(together)
                self._write([line], pipelined=False)
                await self._window.wait_for_responses()
            else:
                together.append(line)
        self._write_and_clear(together)
        # Drop the last authorized operation. It may be large, and an idle batch would keep it in memory.
        self._request.permitted = None

    async def _add_response(self, response: bytes) -> None:
        self._window.add_response(response)
        self._unpaused_lines += 1
        self._unpaused_bytes += len(response)
        if self._unpaused_lines >= UNPAUSED_LINES_MAX or self._unpaused_bytes >= PART_BYTES_MAX:
            self._unpaused_lines = self._unpaused_bytes = 0
            await asyncio.sleep(0)

    def _write_and_clear(self, lines: list[Line]) -> None:
        self._write(lines.copy())
        lines.clear()

    def _admit(self, line: Line | RaftkvError, number: int) -> Line | RaftkvError:
        """Counts the line against the caller's rate limit, and authorizes it. Returns it with the batch's
        lock and idempotency key applied, or else the error that rejects it."""
        if isinstance(line, RaftkvError) or line.operation is None:
            return line
        request, access_control = self._request, self._request.access_control
        operation: Command | Get = line.operation
        try:
            # `bucket` is the caller's rate limit, if it has one.
            if request.caller.bucket is not None:
                access_control.check_rate(request.caller)
            if isinstance(operation, Get):
                permit(request, operation)
            else:
                key = line.idempotency_key
                if key is None and self._idempotency_key is not None:
                    key = _key_of_line(self._idempotency_key, number)
                # The fingerprint is that of `put`, so a retry still matches after the level has risen.
                put = operation if line.is_exported and type(operation) is LeasedPut else None
                if put is not None and self._service.leadership.level >= ImportedPut.since:
                    operation = ImportedPut(*astuple(put))
                operation = prepare(request, operation, key, requested=put, ttl_ms=line.idempotency_ttl_ms)
            if access_control.audit.writes:
                check_auditable(request, operation)
            return line if operation is line.operation else replace(line, operation=operation)
        except RaftkvError as error:
            audit_denial(request, error)
            return error

    def _check_deadline(self) -> Deadline:
        """Returns the deadline of the lines that are being started. Raises Overloaded if it has passed."""
        deadline = self._request.deadline
        if not seconds_until(deadline):
            raise Overloaded("timed out behind earlier lines; this line was not applied, send it again")
        return deadline

    async def _respond_without_write(self, line: Line | RaftkvError) -> bytes:
        """Returns the response to an invalid line, a `get`, or the last line of an export."""
        if isinstance(line, RaftkvError):
            return _error_line(self._request, line)
        if not isinstance(line.operation, Get):
            return _encode_line({"status": 200})
        window = self._window
        await window.wait_for_responses()
        if window.is_overfull:
            await window.wait_while_overfull()
            self._request.restart_deadline(self._request.timeout_s)  # The client's reading does not count.
        return await self._get(line.operation.key, window.lines_added + 1)

    async def _get(self, key: bytes, number: int) -> bytes:
        service = self._service
        try:
            deadline = self._check_deadline()
            if not self._has_passed_barrier:
                await service.read_barrier(LINEARIZABLE, deadline=deadline, owner=self._request.caller.id)
                self._has_passed_barrier = True
            stored = await Reader(self._request).key(key).fetch(key)
            audit_operation(self._request, Get(key), 404 if stored is None else 200)
            if stored is None:
                raise KeyNotFound(f"no key {quoted(key)} at revision {service.machine.revision}")
            return _encode_line({"status": 200, **envelope(record.item(key, stored))})
        except RaftkvError as error:
            return _error_line(self._request, error)
        except Exception as bug:  # noqa: BLE001  # a bug must not end the other lines
            return _bug_line(self._request, bug, number)

    def _write(self, lines: list[Line], *, pipelined: bool = True) -> None:
        """Proposes or forwards the lines, all together if possible."""
        if not lines:
            return
        self._has_passed_barrier = False
        commands = cast(list[Command], [line.operation for line in lines])
        size = sum([command.size_bytes for command in commands])
        done = partial(self._on_written, self._window.add(len(lines), size), lines)
        try:
            deadline = self._check_deadline()
        except Overloaded as error:
            done(0, len(lines), error)
            return
        request = self._request
        self._service.writes.write_all(
            commands,
            self._service.resolving(done, deadline),
            deadline=deadline,
            size_bytes=size,
            owner=request.caller.id,
            forward=request.may_forward,
            pipelined=pipelined,
        )

    def _on_written(
        self, part: _Part, part_lines: list[Line], start: int, count: int, outcome: WriteOutcome
    ) -> None:
        """Records the outcome of `count` lines of the part, from the index `start` on."""
        lines = part_lines[start : start + count]
        if self._request.access_control.audit.writes:
            for index, line in enumerate(lines):
                error = outcome if isinstance(outcome, RaftkvError) else rejection(outcome[index].result)
                assert line.operation is not None
                audit_operation(
                    self._request, line.operation, 200 if error is None else status_of(error).status
                )
        try:
            if isinstance(outcome, RaftkvError):
                responses = _error_line(self._request, outcome) * count
            else:
                responses = b"".join(map(_result_line, repeat(self._request), lines, outcome))
        except Exception as bug:  # noqa: BLE001  # a bug must not end the other lines
            responses = _bug_line(self._request, bug, part.first_line_number + start) * count
        self._window.respond(part, start, count, responses)


class _LineWindow:
    """A queue of parts between the task that reads a batch and the one that sends its responses.

    A part is *pending* until each of its lines has a response. Parts may complete in any order, but leave the
    window in the order of the request. The window is bounded in lines and bytes, so a batch of any length
    needs only bounded memory.

    Its memory is charged to the request's `body`, together with that of a line that is still arriving.

    """

    def __init__(self, body: Body, limits: Limits) -> None:
        self._body = body
        self._limits = limits
        self.lines_added = 0  # the number of lines since the batch began
        self._parts: deque[_Part] = deque()  # oldest first
        self._parts_pending = 0
        self._lines = 0  # the number of lines in all parts
        self._bytes = 0  # the sum of the parts' `held_bytes`
        self._unfinished_bytes = 0  # the number of body bytes after the last newline
        # Either side may end first.
        self._input_ended = False
        self._output_ended = False
        self._output_ready = asyncio.Event()  # wakes the sender: there may be responses
        self._progressed = asyncio.Event()  # wakes the reader: a part has completed or left

    def note_received(self, piece: bytes) -> None:
        """Charges for the incomplete line at the end of this piece of the body."""
        end = piece.rfind(b"\n") + 1
        if end:
            self._unfinished_bytes = 0
        self._unfinished_bytes += len(piece) - end
        self._account_memory()

    async def wait_for_capacity(self, lines: int, size: int) -> None:
        """Waits until so many lines and bytes fit. Anything fits an empty window, or a very long line could
        never start."""
        lines_max = self._limits.batch_in_flight_max
        while self._parts and (self._lines + lines > lines_max or self._bytes + size > BYTES_IN_FLIGHT_MAX):
            await self._wait_for_progress()

    @property
    def is_overfull(self) -> bool:
        """Whether the byte limit is exceeded, as it can be if short lines have long responses."""
        return self._bytes > BYTES_IN_FLIGHT_MAX

    async def wait_while_overfull(self) -> None:
        while self.is_overfull:
            await self._wait_for_progress()

    async def wait_for_responses(self) -> None:
        """Waits until every line in the window has its response, which need not have been sent."""
        while self._parts_pending:
            await self._wait_for_progress()

    def add(self, line_count: int, size: int) -> _Part:
        """Appends a pending part. Each of its lines must be passed to `respond` once."""
        part = _Part(line_count, self.lines_added + 1, size)
        self.lines_added += line_count
        self._lines += line_count
        self._bytes += size
        self._parts_pending += 1
        self._parts.append(part)
        return part

    def respond(self, part: _Part, start: int, count: int, responses: bytes) -> None:
        """Records the responses to `count` lines of the part, from the index `start` on."""
        held_before = part.held_bytes
        part.respond(start, count, responses)
        if part.unanswered:
            return
        self._bytes += part.held_bytes - held_before
        self._account_memory()
        self._parts_pending -= 1
        self._output_ready.set()
        self._progressed.set()

    def add_response(self, response: bytes) -> None:
        """Appends one line whose response is known already."""
        part = self.add(line_count=1, size=0)
        self.respond(part, start=0, count=1, responses=response)

    def end_input(self) -> None:
        """Announces that no more parts will be added."""
        self._input_ended = True
        self._output_ready.set()

    async def take(self) -> bytes:
        """Waits for the next responses and removes their parts. Returns b"" after the last one."""
        while self._parts or not self._input_ended:
            responses = self._take_complete()
            if responses:
                return responses
            self._output_ready.clear()
            await self._output_ready.wait()
        return b""

    def end_output(self) -> None:
        """Announces that the request is over. Writes that are in flight may still `respond`."""
        self._output_ended = True

    def _take_complete(self) -> bytes:
        """Takes the responses that are ready, in order, up to the first missing one."""
        parts, size = self._parts, 0
        out: list[bytes] = []
        while parts and not parts[0].unanswered and size < OUTPUT_BYTES:
            part = parts.popleft()
            self._lines -= part.line_count
            self._bytes -= part.held_bytes
            out.append(part.responses)
            size += len(part.responses)
        self._progressed.set()
        return b"".join(out)

    async def _wait_for_progress(self) -> None:
        self._progressed.clear()
        await self._progressed.wait()

    def _account_memory(self) -> None:
        if self._output_ended:  # the request is over, so these bytes would never be released
            return
        unfinished = min(self._unfinished_bytes, self._limits.batch_line_bytes_max)
        self._body.keep(self._bytes + unfinished + unfinished // OVERHEAD_DIVISOR)


class _Part:
    """Consecutive lines that are handled together, and the responses that they have so far."""

    __slots__ = ("_groups", "first_line_number", "held_bytes", "line_count", "responses", "unanswered")

    def __init__(self, line_count: int, first_line_number: int, size: int) -> None:
        self.line_count = line_count
        self.first_line_number = first_line_number  # counted from 1 within the batch
        self.held_bytes = size  # the memory that it is charged: for its commands, and later its responses
        self.unanswered = line_count
        # Outcomes may arrive for a few lines at a time. These are their responses, by index in the part.
        self._groups: dict[int, bytes] = {}
        self.responses = b""  # all groups joined, once no line is unanswered

    def respond(self, start: int, count: int, responses: bytes) -> None:
        self._groups[start] = responses
        self.unanswered -= count
        if not self.unanswered:
            self.responses = b"".join([self._groups.pop(index) for index in sorted(self._groups)])
            self.held_bytes = len(self.responses)


def _key_of_line(batch_key: bytes, number: int) -> bytes:
    """Derives a line's idempotency key from that of its batch."""
    return b"batch-" + hashlib.blake2b(b"%d %b" % (number, batch_key), digest_size=16).hexdigest().encode()


def cut_into_parts(lines: Sequence[RawLine], lines_max: int) -> Sequence[Sequence[RawLine]]:
    """Splits the lines into parts of at most `lines_max` lines and about `PART_BYTES_MAX` bytes."""
    if len(lines) <= lines_max and sum(map(len, lines)) <= PART_BYTES_MAX:
        return (lines,) if lines else ()
    parts: list[list[RawLine]] = [[]]
    size = 0
    for line in lines:
        if parts[-1] and (len(parts[-1]) >= lines_max or size + len(line) > PART_BYTES_MAX):
            parts.append([])
            size = 0
        parts[-1].append(line)
        size += len(line)
    return parts


def _parse(lines: Sequence[RawLine], limits: Limits) -> Sequence[Line | RaftkvError]:
    """Returns each line parsed, or its error."""
    within_limit = [line for line in lines if isinstance(line, bytes)]
    results = parse_lines(within_limit, limits)
    if len(within_limit) == len(lines):
        return results
    too_long = over_limit(BodyTooLarge, "line: it has", None, limits, "batch_line_bytes_max")
    rest = iter(results)
    return [next(rest) if isinstance(line, bytes) else too_long for line in lines]


def _result_line(request: Request, line: Line, applied: Applied) -> bytes:
    """Returns the response to a write that has gone through the log, and may have been rejected there."""
    result = applied.result
    if isinstance(result, Written) and not line.prev and not applied.replayed:
        # Most lines are plain puts, which are formatted without the JSON encoder.
        return b'{"status":%d,"revision":%d}\n' % (201 if result.created else 200, result.revision)
    replayed = {"replayed": True} if applied.replayed else {}
    error = rejection(result, is_replayed=applied.replayed)
    if error is not None:
        return _error_line(request, error, **replayed)
    status = 201 if isinstance(result, Written) and result.created else 200
    body = result_body(result, prev=line.prev)
    assert body is not None
    return _encode_line({"status": status, **body, **replayed})


def _bug_line(request: Request, bug: Exception, number: int) -> bytes:
    """Logs an unexpected exception in the line of this number, and returns its response."""
    request_id = request.request_id
    log.error("internal_error request_id=%s route=/v1/batch line=%d", request_id, number, exc_info=bug)
    return _error_line(
        request, InternalErrorOnWrite(f"internal error; see request id {request_id} in this node's log")
    )


def _error_line(request: Request, error: RaftkvError, **more: Any) -> bytes:
    """Returns a short form of the error's problem document, with `more` as further members."""
    body = problem(
        error,
        request_id=request.request_id,
        leader_url=request.service.leadership.leader_url,
        write=True,
    )
    fields: dict[str, Any] = {
        "status": body.status,
        "code": body.code,
        "outcome": body.outcome,
        "retryable": body.retryable,
        "detail": body.detail,
    }
    for name in ("cause", "settled", "limit", "size", "flag", "quota", "current", "token"):
        if getattr(body, name) is not None:
            fields[name] = getattr(body, name)
    return _encode_line({**fields, **more})


def _encode_line(body: dict[str, Any]) -> bytes:
    """The response to each line is a JSON object with a `status`, and a newline."""
    return encode_json(body) + b"\n"
