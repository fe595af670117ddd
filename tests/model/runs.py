"""Builds histories for the checker by hand."""

from __future__ import annotations

import itertools

import pytest

from tests.model.checker import check
from tests.model.history import Event, History, Message, Response, Revision, Violation, Watch
from tests.model.store import (
    Range,
    execute,
)

A, ALL = Range.key("a"), Range("a", "z")


class Run:
    """Writes a history by hand. Each step takes a millisecond, and there are no faults."""

    def __init__(self):
        self.offset_s = 0.0
        ticks = itertools.count()
        self.history = History(lambda: next(ticks) / 1000 + self.offset_s, history_changes_max=1000)
        self.state = {}
        self.revision = 1

    def commit(self, operation, *, expired=False):
        result, changes = execute(self.state, operation, self.revision + 1)
        if changes:
            self.revision += 1
            self.history.log.append(Revision(self.revision, changes, self.history.now(), expired))
            self.state = {key: item for key, item in (self.state | changes).items() if item}
        return result

    def respond(self, call, result, revision=None):
        call.response, call.completed = Response(result, revision), self.history.now()

    def call(self, operation, result=None):
        """Runs the operation on the model, unless the result is given."""
        call = self.history.begin("client", operation)
        if result is None:
            self.respond(call, self.commit(operation), self.revision)
        else:
            self.respond(call, result)
        return call

    def lose_response(self, operation):
        self.history.begin("client", operation).unresolved = 1

    def watch(self, after, *messages):
        watch = Watch("client", ALL, after, self.history.now(), messages=list(messages))
        for message in messages:
            message.received = self.history.now()
        self.history.watches.append(watch)

    def events(self, *revisions):
        log = {revision.number: revision for revision in self.history.log}
        events = [Event(number, *change) for number in revisions for change in log[number].changes.items()]
        return Message("events", revisions[-1], events)

    def is_rejected(self, kind):
        with pytest.raises(Violation) as caught:
            check(self.history)
        return caught.value.kind == kind
