"""What a `WatchCreateRequest` asks for: which keys, from which revision on, and in which form. No I/O.

`watching.py` runs the watch.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from raftkv.etcd.conversions import compacted
from raftkv.etcd.encoding import watch_event
from raftkv.etcd.errors import EMPTY_WATCH, Refused
from raftkv.etcd.messages_pb2 import WatchCreateRequest
from raftkv.etcd.ranges import bounds
from raftkv.kv.history.changes import is_gone
from raftkv.kv.history.history import Change
from raftkv.kv.machine import Machine
from raftkv.kv.record import Record
from raftkv.service.feeds import Range, Revision
from raftkv.values.resolver import records_of


@dataclass(frozen=True, slots=True)
class Form:
    """Which events a watch wants, and how they are encoded. It implements `service.feeds.Form`."""

    previous: bool  # Events include the previous value, as `prev_kv`.
    puts: bool
    deletes: bool
    # The compacted revision if the watch starts there, or else 0. Its events have no `prev_kv`, because
    # etcd has dropped the previous values by then.
    compacted: int = 0

    def encode(self, changes: Sequence[Change]) -> bytes:
        previous = self.previous and changes[0].revision != self.compacted
        matching = (change for change in changes if (self.deletes if is_gone(change.new) else self.puts))
        return b"".join([watch_event(change, previous=previous) for change in matching])

    def records(self, change: Change) -> tuple[Record, ...]:
        if not (self.deletes if is_gone(change.new) else self.puts):
            return ()
        return records_of(change, previous=self.previous and change.revision != self.compacted)

    def changes(self, revisions: Sequence[Revision]) -> bytes:
        """Returns a `WatchResponse` that has only events. Each watch puts its own header in front."""
        return b"".join([part for _, parts in revisions for part in parts])


class WatchSpec(NamedTuple):
    """A watch that has been accepted."""

    id: int
    keys: Range
    form: Form
    first_position: int  # Its events begin after this revision.
    start_revision: int  # as requested; 0 means from now on
    progress_notify: bool  # It is told the revision while it has no events.
    fragment: bool  # A large response may be split into several messages.


def spec_of(message: WatchCreateRequest, watch_id: int, keys: Range, machine: Machine) -> WatchSpec:
    return WatchSpec(
        watch_id,
        keys,
        _form_of(message, machine),
        _first_position(message, machine),
        message.start_revision,
        message.progress_notify,
        message.fragment,
    )


def watched_range(message: WatchCreateRequest) -> Range:
    """Returns the keys to watch. An empty key stands for the lowest one. Raises Refused if there are none."""
    start, end = bounds(message.key or b"\0", message.range_end)
    if end is not None and start >= end:
        raise Refused(EMPTY_WATCH)
    return start, end


def _first_position(message: WatchCreateRequest, machine: Machine) -> int:
    """Returns the revision after which the events begin. No start revision means from now on."""
    start, history = message.start_revision, machine.history
    if any(start == gap.after for gap in history.gaps):  # A restore began here, and changed no key.
        return start
    position = start - 1 if start else machine.revision
    # If nothing was compacted, an earlier start has missed nothing.
    return max(position, history.floor) if history.is_whole else position


def _form_of(message: WatchCreateRequest, machine: Machine) -> Form:
    start = message.start_revision
    filters = message.filters[:]  # A list is faster to search than protobuf's container.
    return Form(
        previous=message.prev_kv,
        puts=WatchCreateRequest.NOPUT not in filters,
        deletes=WatchCreateRequest.NODELETE not in filters,
        compacted=start if start == compacted(machine) else 0,
    )
