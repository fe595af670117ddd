"""A program that adds the decorators that its errors name keeps its results."""

from __future__ import annotations

import re
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from random import Random

import pytest

import raftkv.objects
from raftkv.objects import Replica, ReplicaError, ReplList, SyncObjConsumer, hook, replicated
from raftkv.objects.log import Rule
from tests.embedded.older_writers import writing_with
from tests.support.seeds import seeds


class Room(SyncObjConsumer):
    local_attributes = ("listeners",)

    def __init__(self) -> None:
        super().__init__()
        self.listeners = []

    @replicated
    def say(self, event: int) -> None:
        for listener in self.listeners:
            listener(event)


def post(inbox: ReplList, line: object) -> None:
    inbox.append(line)


def logged(listener):
    return lambda event: listener(event)


def listeners_of(inbox: ReplList, user: str) -> dict:
    """Most of these make equal calls, and some have the same name or share a function."""

    def personal(event):
        inbox.append((user, event))

    def each_letter(event):
        return [inbox.append((letter, event)) for letter in user]

    def common(event):
        inbox.append(event)

    twins = lambda event: inbox.append(event), lambda event: inbox.append(event)
    declared = hook("inner", match="arguments")(common)
    return {
        "personal": personal,
        "each letter": each_letter,
        "common": common,
        "first twin": twins[0],
        "second twin": twins[1],
        "wrapped": logged(common),
        "wrapped twin": logged(twins[0]),
        "partial": partial(post, inbox),
        "helped": lambda event: post(inbox, event),
        "branching": lambda event: post(inbox, event) if user == "ada" else common(event),
        "method": inbox.append,
        "through a hook": lambda event: (inbox.append(0), declared(event)),
        "through the same hook": lambda event: (inbox.append(1), declared(event)),
    }


KINDS = list(listeners_of(ReplList(), ""))


async def run(store, program: list[tuple[str, list[str]]], decorators: dict, rule=Rule.DECLARED, hooks=None):
    """Each process has a user and some kinds of listener, and writes with `rule`. Returns the lines."""
    processes = []
    await store.delete_prefix("app/")
    with writing_with(rule):
        async with AsyncExitStack() as stack:
            for user, kinds in program:
                room, inbox = Room(), ReplList()
                await stack.enter_async_context(
                    Replica(store, "app", {"room": room, "inbox": inbox}, hooks=hooks)
                )
                listeners = listeners_of(inbox, user)
                room.listeners += [decorators.get(kind, lambda same: same)(listeners[kind]) for kind in kinds]
                processes.append((room, inbox))
            for event, (room, _) in enumerate(processes):
                await room.say(event)
            for _, inbox in processes * 2:  # These calls follow those of each process's hooks.
                await inbox.extend([])
    return Counter(inbox.rawData())


@pytest.mark.parametrize("count", [6, pytest.param(500, marks=pytest.mark.soak)])
async def test_random_programs_keep_their_totals_at_each_step_of_the_advice(store, count: int) -> None:
    decorators = {}
    for kind in KINDS:
        with pytest.raises(ReplicaError) as caught:
            await run(store, [("ada", [kind])], {}, Rule.GUESSED_ONCE)
        line = re.search(r"@(raftkv\.objects\.hook\(.*?\))", str(caught.value))[1]
        decorators[kind] = eval(line, {"raftkv": raftkv})

    for seed in seeds(count):
        random = Random(seed)
        program = [(random.choice(["ada", "bob"]), random.choices(KINDS, k=5)) for _ in range(3)]
        before = await run(store, program, {}, Rule.GUESSED_ONCE, hooks="declared")
        assert await run(store, program, decorators, Rule.GUESSED_ONCE) == before, f"seed {seed}"
        assert await run(store, program, decorators) == before, f"seed {seed}"


@pytest.mark.parametrize(
    ("kind", "match", "lines", "warns"),
    [("personal", "order", 2, True), ("common", "order", 2, False), ("personal", "arguments", 4, False)],
)
async def test_a_call_with_other_arguments_is_never_dropped_in_silence(
    store, caplog, kind, match, lines, warns
):
    program = [("ada", [kind]), ("bob", [kind])]
    inbox = await run(store, program, {kind: hook("it", match=match)})
    assert (inbox.total(), "hook_call_dropped method=inbox.append" in caplog.text) == (lines, warns)


async def test_the_name_identifies_a_hook_that_matches_by_arguments_too(store) -> None:
    program = [("ada", ["common"]), ("bob", ["first twin"])]
    decorators = dict.fromkeys(KINDS, hook("it", match="arguments"))
    assert await run(store, program, decorators) == {0: 1, 1: 1}


def test_an_unknown_way_to_match_is_rejected() -> None:
    with pytest.raises(ValueError, match='must be "order" or "arguments"'):
        hook("it", match="args")
