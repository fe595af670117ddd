"""`/v1/batch`: reads one operation per line, and responds with one line for each, in the same order.

Lines are proposed in order without waiting for each other, up to a limit on lines and bytes. A `get` waits
for the lines before it, and later lines wait for the `get`, so that it sees exactly the earlier ones. At the
limit, or if the client stops reading responses, backpressure stops the body. So neither side has to keep the
whole batch in memory.

Lines that arrive together are parsed, admitted and proposed together, because a line on its own would cost as
much as a request. Each still has its own status, code and outcome, and an error in one doesn't affect the
others. They share one `timeout`, however often they wait for earlier lines. A batch's `Idempotency-Key` and
lock apply to each line that has none of its own.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from raftkv.access.audit import Touched
from raftkv.api import costs
from raftkv.api.authorization import audit_keys, permit
from raftkv.api.inputs import refuse_media_type
from raftkv.api.request import Request, Streamed
from raftkv.api.writes import fence_of, prepare
from raftkv.config.limits import Limits
from raftkv.errors import BodyTooLarge, InternalErrorOnWrite, Overloaded, RaftkvError
from raftkv.kv import record
from raftkv.kv.operations import Command, Fenced, Get
from raftkv.kv.operations.put import Written
from raftkv.model import Applied
from raftkv.rest.batch_lines import Line, parse_lines
from raftkv.rest.line_splitting import TooLongLine, lines_of
from raftkv.service.cold_writes import may_be_overtaken
from raftkv.service.reads import LINEARIZABLE
from raftkv.service.writes import Outcome
from raftkv.system.clock import Deadline, seconds_until
from raftkv.wire.headers import parse_idempotency_key
from raftkv.wire.parsing import over_limit, quoted
from raftkv.wire.problems import KeyNotFound, problem, status_of
from raftkv.wire.refusals import refusal
from raftkv.wire.responses import JSON, NDJSON, Response, encode_json
from raftkv.wire.results import envelope, result_body

log = logging.getLogger("raftkv.http")

BYTES_IN_FLIGHT_MAX = 8 << 20  # lines and responses of one batch; the line count has its own limit
OUTPUT_BYTES = 16 << 10  # responses are sent in pieces of about this size
# Limits on the lines that are proposed together: enough to amortize their shared cost, but few enough that
# other work can run and several parts are in flight at once.
PART_LINES_MAX = 256
PART_BYTES_MAX = 256 << 10
OVERHEAD_DIVISOR = 16  # An unfinished line was measured to take up to 3% more memory than its bytes.

NOT_WRITES = (Get, type(None))  # the types of `Line.operation` that are not proposed


async def batch(request: Request) -> Streamed:
    refuse_media_type(request, NDJSON, JSON, "application/jsonl", "application/octet-stream")
    parse_idempotency_key(request.headers)
    fence_of(request)  # A malformed lock is an error of the whole batch, not of each line.
    request.check_writable()
    request.body.send_continue()  # the response starts before the body is read
    return Streamed(Response(200, content_type=NDJSON), Batch(request).responses())


class Part:
    """Lines that are handled together, until their responses are sent. `size` is the memory that they hold:
    first their own bytes, then those of their responses."""

    __slots__ = ("first", "groups", "lines", "pending", "responses", "size")

    def __init__(self, lines: Sequence[Line], first: int, size: int) -> None:
        self.lines = lines
        self.first = first  # the number of its first line, from 1
        self.size = size
        self.pending = len(lines)  # writes without an outcome
        # Outcomes may arrive for a few lines at a time. These are their responses, by index in `lines`.
        self.groups: dict[int, bytes] = {}
        self.responses: bytes | None = None  # set once every line has its response


class Batch:
    """A task reads and proposes the lines, callbacks deliver the responses, and `responses` yields them in
    order."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._service = request.service
        self._key = parse_idempotency_key(request.headers)
        self._lines_max = request.limits.batch_in_flight_max
        self._lines_read = 0  # that have become part of a `Part`, since the batch began
        self._parts: deque[Part] = deque()  # in order; the first ones may be complete
        self._lines = 0  # in all parts
        self._bytes = 0  # the sum of the parts' sizes
        self._unfinished_bytes = 0  # bytes of an incomplete line
        self._parts_pending = 0  # parts that await their responses
        self._input_ended = False  # no more lines will arrive
        self._response_ended = False  # the response has ended, though writes may still be in flight
        self._failure: RaftkvError | None = None  # why the body could not be read to its end
        self._output_ready = asyncio.Event()  # there may be responses to send
        self._progressed = asyncio.Event()  # there may be room again, or a response has arrived

    async def responses(self) -> AsyncIterator[bytes]:
        """Yields the responses. An error in a line becomes that line's response. An error in the body is
        reported in a final line, and closes the connection."""
        disconnected = False
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._read())
                while not self._input_ended or self._parts:
                    out = self._take_responses()
                    if out:
                        yield out
                        continue
                    self._output_ready.clear()
                    await self._output_ready.wait()
        except* GeneratorExit:  # closed at a yield: the client is gone, and the group has ended its task
            disconnected = True
        finally:
            self._response_ended = True
        if self._failure is not None and not disconnected:
            yield self._error_line(self._failure)
            raise self._failure

    def _take_responses(self) -> bytes:
        """Takes the responses that are ready, in order, up to the first missing one."""
        parts, size = self._parts, 0
        out: list[bytes] = []
        while parts and (responses := parts[0].responses) is not None and size < OUTPUT_BYTES:
            part = parts.popleft()
            self._lines -= len(part.lines)
            self._bytes -= part.size
            out.append(responses)
            size += len(responses)
        self._progressed.set()
        return b"".join(out)

    async def _read(self) -> None:
        limits = self._request.limits
        try:
            async for lines in lines_of(self._pieces(), limits.batch_line_bytes_max):
                await self._take_all(lines)
                del lines  # They are no longer charged to the budget, so don't keep them for an idle client.
        except RaftkvError as error:
            self._failure = error.bare()
        except ConnectionError:
            pass  # the client is gone; writes continue, and the next send ends this batch
        self._input_ended = True
        self._output_ready.set()

    async def _pieces(self) -> AsyncIterator[bytes]:
        """Yields the body, and accounts for the memory that this batch holds."""
        async for piece in self._request.body.pieces():
            end = piece.rfind(b"\n") + 1
            if end:
                self._unfinished_bytes = 0
            self._unfinished_bytes += len(piece) - end
            self._account_memory()
            yield piece

    def _account_memory(self) -> None:
        if self._response_ended:  # the request is over, so these bytes would never be released
            return
        unfinished = min(self._unfinished_bytes, self._request.limits.batch_line_bytes_max)
        self._request.body.keep(self._bytes + unfinished + unfinished // OVERHEAD_DIVISOR)

    async def _take_all(self, lines: Sequence[bytes | TooLongLine]) -> None:
        for group in cut(lines, min(self._lines_max, PART_LINES_MAX)):
            await self._take(group)

    async def _take(self, lines: Sequence[bytes | TooLongLine]) -> None:
        """Waits until there is room, and starts the lines.

        Later lines wait for two kinds of writes: one that may have to be proposed again with a cold value,
        which they would overtake, and one whose lock takes long to check."""
        size = sum(map(len, lines))
        await self._until(partial(self._has_room, len(lines), size))
        self._request.restart_deadline(self._request.timeout_s)
        together: list[Line] = []  # consecutive writes, which are proposed as one part
        for parsed_line in parsed(lines, self._request.limits):
            line = self._prepared(parsed_line, self._lines_read + len(together) + 1)
            if isinstance(line, RaftkvError) or isinstance(line.operation, NOT_WRITES):
                self._write(together)
                await self._take_non_write(line)
            elif may_be_overtaken(line.operation, self._service.machine):
                self._write(together)
                self._write([line], pipelined=False)
                await self._until(lambda: not self._parts_pending)
            elif isinstance(line.operation, Fenced) and await self._is_long(line.operation):
                self._write([*together, line])
                await self._until(lambda: not self._parts_pending)
            else:
                together.append(line)
                continue
            together = []
        self._write(together)

    def _has_room(self, lines: int, size: int) -> bool:
        """With nothing in flight there is always room, or a very long line could never start."""
        if not self._parts:
            return True
        return self._lines + lines <= self._lines_max and self._bytes + size <= BYTES_IN_FLIGHT_MAX

    async def _is_long(self, operation: Fenced) -> bool:
        """Whether many keys have the lock's prefix. Every node scans all of them, so such lines wait for
        their turn and run one at a time."""
        keys = await costs.range_turn(self._request, operation)
        costs.charge(self._request, keys=keys)
        return keys > 0

    def _prepared(self, line: Line | RaftkvError, number: int) -> Line | RaftkvError:
        """Returns the line with its operation as it is executed, or the error that rejects it."""
        if isinstance(line, RaftkvError) or line.operation is None:
            return line
        request, operation = self._request, line.operation
        admission = request.admission
        try:
            if request.caller.bucket is not None:  # Each line counts against the rate limit.
                admission.check_rate(request.caller)
            if admission.audit.writes:  # The line must be one that can be audited. `_audit` does that.
                request.touched = Touched()
            if isinstance(operation, Get):
                permit(request, operation)
                return line
            key = line.idempotency_key
            if key is None and self._key is not None:
                key = _key_of_line(self._key, number)
            command = prepare(request, operation, key)
            return line if command is operation else replace(line, operation=command)
        except RaftkvError as error:
            admission.denied(request.caller, request.log_name, error, request.request_id)
            return error
        finally:
            request.touched = None

    def _deadline(self) -> Deadline:
        """Returns the deadline of the lines that are being started. Raises Overloaded if it has passed."""
        deadline = self._request.deadline
        if not seconds_until(deadline):
            raise Overloaded("earlier lines used up its timeout; this line was not applied, send it again")
        return deadline

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._progressed.clear()
            await self._progressed.wait()

    async def _take_non_write(self, line: Line | RaftkvError) -> None:
        """Responds to an invalid line, a `get`, or the last line of an export."""
        part = self._add_part((Line(None),))
        if isinstance(line, RaftkvError):
            self._complete(part, self._error_line(line))
        elif isinstance(line.operation, Get):
            await self._until(lambda: self._parts_pending == 1)  # Only this line's own part is left.
            if self._bytes > BYTES_IN_FLIGHT_MAX:  # Short lines can have long responses.
                await self._until(lambda: self._bytes <= BYTES_IN_FLIGHT_MAX or self._parts[0] is part)
                self._request.restart_deadline(self._request.timeout_s)
            self._complete(part, await self._get(line.operation.key, part.first))
        else:
            self._complete(part, _line({"status": 200}))

    async def _get(self, key: bytes, number: int) -> bytes:
        service = self._service
        try:
            await service.read_barrier(LINEARIZABLE, deadline=self._deadline())
            self._request.admission.recheck_token(self._request.caller)
            stored = await service.lookup(key, self._request.deadline)
            self._audit(Get(key), 404 if stored is None else 200)
            if stored is None:
                raise KeyNotFound(f"no key {quoted(key)} at revision {service.machine.revision}")
            return _line({"status": 200, **envelope(record.item(key, stored))})
        except RaftkvError as error:
            return self._error_line(error)
        except Exception as bug:  # noqa: BLE001  # a bug must not end the other lines
            return self._bug_line(bug, number)

    def _write(self, lines: list[Line], *, pipelined: bool = True) -> None:
        """Proposes or forwards the lines, all together if possible."""
        if not lines:
            return
        commands = cast(list[Command], [line.operation for line in lines])
        size = sum([command.size_bytes for command in commands])
        done = partial(self._written, self._add_part(lines, size))
        try:
            deadline = self._deadline()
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

    def _written(self, part: Part, start: int, count: int, outcome: Outcome) -> None:
        """Records the outcome of `count` lines of the part."""
        lines = part.lines[start : start + count]
        if self._request.admission.audit.writes:
            for number, line in enumerate(lines):
                error = outcome if isinstance(outcome, RaftkvError) else refusal(outcome[number].result)
                self._audit(line.operation, 200 if error is None else status_of(error).status)
        try:
            if isinstance(outcome, RaftkvError):
                part.groups[start] = self._error_line(outcome) * count
            else:
                part.groups[start] = b"".join(map(self._respond, lines, outcome))
        except Exception as bug:  # noqa: BLE001  # a bug must not end the other lines
            part.groups[start] = self._bug_line(bug, part.first + start) * count
        part.pending -= count
        if not part.pending:
            self._complete(part, b"".join([part.groups.pop(index) for index in sorted(part.groups)]))

    def _respond(self, line: Line, applied: Applied) -> bytes:
        result = applied.result
        if isinstance(result, Written) and not line.prev and not applied.replayed:
            return b'{"status":%d,"revision":%d}\n' % (201 if result.created else 200, result.revision)
        replayed = {"replayed": True} if applied.replayed else {}
        error = refusal(result)
        if error is not None:
            return self._error_line(error, **replayed)
        status = 201 if isinstance(result, Written) and result.created else 200
        body = result_body(result, prev=line.prev)
        assert body is not None
        return _line({"status": status, **body, **replayed})

    def _audit(self, operation: Command | Get | None, status: int) -> None:
        """Writes one line's audit record."""
        request = self._request
        request.touched = request.admission.touched(request.route, None, {})
        if request.touched is not None and operation is not None:
            operation.permit(request.touched)
            audit_keys(request, status)

    def _add_part(self, lines: Sequence[Line], size: int = 0) -> Part:
        part = Part(lines, self._lines_read + 1, size)
        self._lines_read += len(lines)
        self._lines += len(lines)
        self._bytes += size
        self._parts_pending += 1
        self._parts.append(part)
        return part

    def _complete(self, part: Part, responses: bytes) -> None:
        part.responses = responses
        self._bytes += len(responses) - part.size
        part.size = len(responses)
        self._account_memory()
        self._parts_pending -= 1
        self._output_ready.set()
        self._progressed.set()

    def _bug_line(self, bug: Exception, number: int) -> bytes:
        request_id = self._request.request_id
        log.error("internal_error request_id=%s route=/v1/batch line=%d", request_id, number, exc_info=bug)
        return self._error_line(
            InternalErrorOnWrite(f"internal error; see request id {request_id} in this node's log")
        )

    def _error_line(self, error: RaftkvError, **more: Any) -> bytes:
        body = problem(
            error,
            request_id=self._request.request_id,
            leader_url=self._service.leadership.leader_url,
            write=True,
        )
        fields: dict[str, Any] = {
            "status": status_of(error).status,
            "code": body.code,
            "outcome": body.outcome,
            "retryable": body.retryable,
            "detail": body.detail,
        }
        for name in ("settled", "limit", "size", "flag", "current", "token"):
            if getattr(body, name) is not None:
                fields[name] = getattr(body, name)
        return _line({**fields, **more})


def _key_of_line(batch_key: bytes, number: int) -> bytes:
    """Derives a line's idempotency key from that of its batch."""
    return b"batch-" + hashlib.blake2b(b"%d %b" % (number, batch_key), digest_size=16).hexdigest().encode()


def _line(body: dict[str, Any]) -> bytes:
    return encode_json(body) + b"\n"


def cut(lines: Sequence[bytes | TooLongLine], lines_max: int) -> Sequence[Sequence[bytes | TooLongLine]]:
    """Splits the lines into pieces of at most `lines_max` lines and about `PART_BYTES_MAX` bytes."""
    if len(lines) <= lines_max and sum(map(len, lines)) <= PART_BYTES_MAX:
        return (lines,) if lines else ()
    parts: list[list[bytes | TooLongLine]] = [[]]
    size = 0
    for line in lines:
        if parts[-1] and (len(parts[-1]) >= lines_max or size + len(line) > PART_BYTES_MAX):
            parts.append([])
            size = 0
        parts[-1].append(line)
        size += len(line)
    return parts


def parsed(lines: Sequence[bytes | TooLongLine], limits: Limits) -> Sequence[Line | RaftkvError]:
    """Returns each line parsed, or its error."""
    good = [line for line in lines if isinstance(line, bytes)]
    results = parse_lines(good, limits)
    if len(good) == len(lines):
        return results
    too_long = over_limit(BodyTooLarge, "line: it has", None, limits, "batch_line_bytes_max")
    rest = iter(results)
    return [next(rest) if isinstance(line, bytes) else too_long for line in lines]
