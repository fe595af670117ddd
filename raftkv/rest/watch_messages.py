"""The messages of a watch, as server-sent events or as NDJSON. PURE.

    text/event-stream                        application/x-ndjson: the same objects, one a line
      id: 58
      event: change
      data: {"revision":58,"changes":[…]}    {"revision":58,"changes":[…]}

The other events are `items` (the initial items, in pages), `ready`, `progress`, and errors such as
`compacted` or `no_leader`. An id is a revision: everything up to it has been sent, and any node can resume
after it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from msgspec import Raw

from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import Change
from raftkv.kv.record import Record
from raftkv.rest.history import change_body
from raftkv.service.watch_feeds import Revision
from raftkv.values.resolver import records_of
from raftkv.wire.responses import encode_json


@dataclass(frozen=True, slots=True)
class Form:
    """A client's message format. Watches with equal forms and ranges share their encoded messages."""

    events: bool  # server-sent events, or else NDJSON
    chunked: bool  # Messages are framed as HTTP/1.1 chunks.
    previous: bool = False  # A change includes the item that it replaced.
    only: Literal["put", "delete"] | None = None  # leaves out changes of the other type

    def encode(self, changes: Sequence[Change]) -> bytes:
        """Returns the changes as the members of a JSON array, without its brackets. `changes` joins such
        parts."""
        matching = changes if self.only is None else filter(self._wants, changes)
        return encode_json([change_body(change, previous=self.previous) for change in matching])[1:-1]

    def records(self, change: Change) -> tuple[Record, ...]:
        """Returns the records whose values `encode` will need."""
        return records_of(change, previous=self.previous) if self._wants(change) else ()

    def _wants(self, change: Change) -> bool:
        return self.only is None or self.only == ("delete" if is_gone(change.new) else "put")

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        """Returns one message for each revision."""
        messages = [
            self._message("change", {"revision": revision, "changes": Raw(b"[%b]" % b",".join(parts))})
            for revision, parts in revisions
        ]
        return self._framed(b"".join(messages))

    def progress(self, revision: int) -> bytes:
        """Returns the message that tells a client that it is up to date and that this node is alive."""
        return self.message("progress", {"revision": revision})

    def message(self, event: str, body: dict[str, Any], *, resumable: bool = True) -> bytes:
        """A message is `resumable` if a client that has it has everything up to its revision."""
        return self._framed(self._message(event, body, resumable=resumable))

    def _message(self, event: str, body: dict[str, Any], *, resumable: bool = True) -> bytes:
        if not self.events:
            return encode_json(body) + b"\n"
        event_id = b"id: %d\n" % body["revision"] if resumable else b""
        return b"%bevent: %b\ndata: %b\n\n" % (event_id, event.encode(), encode_json(body))

    def _framed(self, data: bytes) -> bytes:
        return b"%x\r\n%b\r\n" % (len(data), data) if self.chunked and data else data
