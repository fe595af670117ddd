"""The lines of a batch that have been started, and whose responses have not been sent yet.

Lines enter in *parts*: consecutive lines that are handled together. A part is *pending* until each of its
lines has a response. Parts may complete in any order, but leave the window in the order of the request. The
window is bounded in lines and bytes, so a batch of any length needs only bounded memory.
"""

from __future__ import annotations

import asyncio
from collections import deque

from raftkv.config.limits import Limits
from raftkv.wire.body import Body

BYTES_IN_FLIGHT_MAX = 8 << 20  # lines and responses of one batch; the line count has its own limit
OUTPUT_BYTES = 16 << 10  # responses are sent in pieces of about this size
OVERHEAD_DIVISOR = 16  # An unfinished line was measured to take up to 3% more memory than its bytes.


class Part:
    """Consecutive lines, and the responses that they have so far."""

    __slots__ = ("_groups", "first_line_number", "held_bytes", "line_count", "responses", "unanswered")

    def __init__(self, line_count: int, first_line_number: int, size: int) -> None:
        self.line_count = line_count
        self.first_line_number = first_line_number  # in the batch, from 1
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


class Window:
    """A queue of parts between the task that reads a batch and the one that sends its responses.

    Its memory is charged to the request's `body`, together with that of a line that is still arriving.

    Both tasks, and the callbacks that report outcomes, run on the event loop. So it needs no lock.
    """

    def __init__(self, body: Body, limits: Limits) -> None:
        self._body = body
        self._limits = limits
        self.lines_added = 0  # since the batch began
        self._parts: deque[Part] = deque()  # oldest first
        self._parts_pending = 0
        self._lines = 0  # in all parts
        self._bytes = 0  # the sum of the parts' `held_bytes`
        self._unfinished_bytes = 0  # of the body, after its last newline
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

    async def wait_for_room(self, lines: int, size: int) -> None:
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

    def add(self, line_count: int, size: int) -> Part:
        """Appends a pending part. Each of its lines must be passed to `respond` once."""
        part = Part(line_count, self.lines_added + 1, size)
        self.lines_added += line_count
        self._lines += line_count
        self._bytes += size
        self._parts_pending += 1
        self._parts.append(part)
        return part

    def respond(self, part: Part, start: int, count: int, responses: bytes) -> None:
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
