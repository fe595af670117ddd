"""`/v1/batch`: reads one operation per line, and responds with one line for each, in the same order.

Lines are proposed in order without waiting for each other, up to a limit on lines and bytes. A `get` waits
for the lines before it, and later lines wait for the `get`, so that it sees exactly the earlier ones. At the
limit, or if the client stops reading responses, backpressure stops the body. So neither side has to keep the
whole batch in memory.

Lines that arrive together are parsed, admitted and proposed together, because a line on its own would cost as
much as a request. Each still has its own status, code and outcome, and an error in one doesn't affect the
others. They share one `timeout`, however often they wait for earlier lines. A batch's `Idempotency-Key` and
lock apply to each line that has none of its own.

`batch_lines.py` decodes the lines, `batch_window.py` holds those in flight, and `batch_responses.py` encodes
their responses.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Sequence
from functools import partial
from itertools import repeat
from typing import cast

from msgspec.structs import replace

from raftkv.api import turns
from raftkv.api.authorization import audit_operation, check_auditable, permit
from raftkv.api.request import Request, Streamed, refuse_media_type
from raftkv.api.writes import fence_of, prepare
from raftkv.config.limits import Limits
from raftkv.errors import BodyTooLarge, Overloaded, RaftkvError
from raftkv.kv import record
from raftkv.kv.operations import Command, Fenced, Get
from raftkv.rest.batch_lines import Line, parse_lines
from raftkv.rest.batch_responses import bug_line, encode_line, error_line, result_line
from raftkv.rest.batch_window import Part, Window
from raftkv.rest.line_splitting import RawLine, lines_of
from raftkv.service.reads.barrier import LINEARIZABLE
from raftkv.service.writes.cold_writes import may_be_overtaken
from raftkv.service.writes.dispatch import Outcome
from raftkv.system.clock import Deadline, seconds_until
from raftkv.wire.headers import parse_idempotency_key
from raftkv.wire.parsing import over_limit, quoted
from raftkv.wire.problems import KeyNotFound, refusal, status_of
from raftkv.wire.responses import JSON, NDJSON, Response, envelope

# Limits on the lines that are proposed together: enough to amortize their shared cost, but few enough that
# other work can run and several parts are in flight at once.
PART_LINES_MAX = 256
PART_BYTES_MAX = 256 << 10

# The types of `Line.operation` that are not proposed. It is None in the last line of an export, which is
# accepted so that an export can be sent as a batch.
NOT_WRITES = (Get, type(None))


async def batch(request: Request) -> Streamed:
    refuse_media_type(request, NDJSON, JSON, "application/jsonl", "application/octet-stream")
    # A malformed idempotency key or lock is an error of the whole batch, not of each line.
    parse_idempotency_key(request.headers)
    fence_of(request)
    request.check_writable()
    request.body.send_continue()  # the response starts before the body is read
    return Streamed(Response(200, content_type=NDJSON), Batch(request).responses())


class Batch:
    """Executes one batch. A task reads the lines and starts them, their outcomes go to the window, and
    `responses` yields what leaves the window."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._service = request.service
        self._idempotency_key = parse_idempotency_key(request.headers)
        self._window = Window(request.body, request.limits)

    async def responses(self) -> AsyncIterator[bytes]:
        """Yields the responses. An error in a line becomes that line's response. An error in the body is
        reported in a final line, and closes the connection."""
        disconnected = False
        try:
            async with asyncio.TaskGroup() as group:
                reading = group.create_task(self._read())
                while responses := await self._window.take():
                    yield responses
        except* GeneratorExit:  # closed at a yield: the client is gone, and the group has ended its task
            disconnected = True
        finally:
            self._window.end_output()
        failure = None if disconnected else reading.result()
        if failure is not None:
            yield error_line(self._request, failure)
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
        lines_max = min(self._request.limits.batch_in_flight_max, PART_LINES_MAX)
        for part in cut_into_parts(lines, lines_max):
            await self._start(part)

    async def _start(self, lines: Sequence[RawLine]) -> None:
        """Waits until there is room, and starts the lines in order.

        Consecutive writes are proposed together. Three kinds of lines interrupt them, and have their response
        before the next line starts:

        - A line that writes nothing.
        - A write that may have to be proposed again with a cold value, which later ones would overtake.
        - A write whose lock takes long to check.
        """
        await self._window.wait_for_room(len(lines), sum(map(len, lines)))
        self._request.restart_deadline(self._request.timeout_s)
        together: list[Line] = []  # writes that have yet to be proposed
        for parsed_line in _parse(lines, self._request.limits):
            line = self._admit(parsed_line, number=self._window.lines_added + len(together) + 1)
            if isinstance(line, RaftkvError) or isinstance(line.operation, NOT_WRITES):
                self._write_and_clear(together)
                self._window.add_response(await self._respond_without_write(line))
            elif may_be_overtaken(line.operation, self._service.machine):
                self._write_and_clear(together)
                self._write([line], pipelined=False)
                await self._window.wait_for_responses()
            elif isinstance(line.operation, Fenced) and turns.many_range_keys(self._request, line.operation):
                self._write_and_clear(together)
                await self._write_in_turn(line, line.operation)
            else:
                together.append(line)
        self._write_and_clear(together)

    def _write_and_clear(self, lines: list[Line]) -> None:
        self._write(lines.copy())
        lines.clear()

    async def _write_in_turn(self, line: Line, operation: Fenced) -> None:
        """Writes a line whose lock has many keys. Every node scans them all, so it waits for the caller's
        turn."""
        try:
            keys = await turns.range_turn(self._request, operation)
        except Overloaded as error:
            self._window.add_response(error_line(self._request, error))
            return
        turns.charge(self._request, keys=keys)
        self._write([line])
        await self._window.wait_for_responses()

    def _admit(self, line: Line | RaftkvError, number: int) -> Line | RaftkvError:
        """Counts the line against the caller's rate limit, and authorizes it. Returns it with the batch's
        lock and idempotency key applied, or else the error that rejects it."""
        if isinstance(line, RaftkvError) or line.operation is None:
            return line
        request, admission = self._request, self._request.admission
        operation: Command | Get = line.operation
        try:
            if request.caller.bucket is not None:
                admission.check_rate(request.caller)
            if isinstance(operation, Get):
                permit(request, operation)
            else:
                key = line.idempotency_key
                if key is None and self._idempotency_key is not None:
                    key = _key_of_line(self._idempotency_key, number)
                operation = prepare(request, operation, key)
            if admission.audit.writes:
                check_auditable(request, operation)
            return line if operation is line.operation else replace(line, operation=operation)
        except RaftkvError as error:
            admission.audit_denial(request.caller, request.log_name, error, request.request_id)
            return error

    def _check_deadline(self) -> Deadline:
        """Returns the deadline of the lines that are being started. Raises Overloaded if it has passed."""
        deadline = self._request.deadline
        if not seconds_until(deadline):
            raise Overloaded("earlier lines used up its timeout; this line was not applied, send it again")
        return deadline

    async def _respond_without_write(self, line: Line | RaftkvError) -> bytes:
        """Returns the response to an invalid line, a `get`, or the last line of an export."""
        if isinstance(line, RaftkvError):
            return error_line(self._request, line)
        if not isinstance(line.operation, Get):
            return encode_line({"status": 200})
        window = self._window
        await window.wait_for_responses()
        if window.is_overfull:
            await window.wait_while_overfull()
            self._request.restart_deadline(self._request.timeout_s)  # The client's reading does not count.
        return await self._get(line.operation.key, window.lines_added + 1)

    async def _get(self, key: bytes, number: int) -> bytes:
        service = self._service
        try:
            await service.read_barrier(LINEARIZABLE, deadline=self._check_deadline())
            self._request.admission.recheck_token(self._request.caller)
            stored = await service.queries.lookup(key, self._request.deadline)
            audit_operation(self._request, Get(key), 404 if stored is None else 200)
            if stored is None:
                raise KeyNotFound(f"no key {quoted(key)} at revision {service.machine.revision}")
            return encode_line({"status": 200, **envelope(record.item(key, stored))})
        except RaftkvError as error:
            return error_line(self._request, error)
        except Exception as bug:  # noqa: BLE001  # a bug must not end the other lines
            return bug_line(self._request, bug, number)

    def _write(self, lines: list[Line], *, pipelined: bool = True) -> None:
        """Proposes or forwards the lines, all together if possible."""
        if not lines:
            return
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
        self, part: Part, part_lines: list[Line], start: int, count: int, outcome: Outcome
    ) -> None:
        """Records the outcome of `count` lines of the part, from the index `start` on."""
        lines = part_lines[start : start + count]
        if self._request.admission.audit.writes:
            for index, line in enumerate(lines):
                error = outcome if isinstance(outcome, RaftkvError) else refusal(outcome[index].result)
                assert line.operation is not None
                audit_operation(
                    self._request, line.operation, 200 if error is None else status_of(error).status
                )
        try:
            if isinstance(outcome, RaftkvError):
                responses = error_line(self._request, outcome) * count
            else:
                responses = b"".join(map(result_line, repeat(self._request), lines, outcome))
        except Exception as bug:  # noqa: BLE001  # a bug must not end the other lines
            responses = bug_line(self._request, bug, part.first_line_number + start) * count
        self._window.respond(part, start, count, responses)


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
