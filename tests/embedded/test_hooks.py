"""A call that is made during a replicated method takes effect once, however many processes make it."""

from __future__ import annotations

import asyncio
import functools
from collections import Counter
from contextlib import AsyncExitStack
from random import Random

import pytest
from pysyncobj import SyncObjConsumer, replicated

from raftkv.client import Client
from raftkv.client.responses import Unavailable, transient
from raftkv.objects import Replica, replica
from raftkv.objects.log import Entry, Log
from tests.embedded.memory_store import MemoryStore
from tests.seeds import seeds


class Board(SyncObjConsumer):
    def __init__(self) -> None:
        self.hooks: list = []
        super().__init__()
        self.notes: list = []

    @functools.cached_property
    def table(self) -> dict:
        return {"note": self.note}

    @replicated
    def announce(self, news: object) -> list:
        return [result for hook in self.hooks if isinstance(result := hook(news), int)]

    @replicated
    def dispatch(self, name: str) -> int:
        return self.table[name]("dispatched")

    @replicated
    def note(self, *words: object) -> int:
        self.notes.append(words)
        return len(self.notes)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    store = MemoryStore()
    monkeypatch.setattr(replica, "follow", store.follow)
    monkeypatch.setattr(replica, "DISPUTE_S", 0)
    monkeypatch.setattr(replica, "RETRY_S", 0)
    return store


async def run_random_hooks(client: Client, random: Random) -> None:
    def hook(board: Board, label: str, news: int) -> None:
        results.append((board.note(label, news), (label, news)))

    async def announce(board: Board, news: int) -> None:
        for _ in range(random.randrange(200)):
            await asyncio.sleep(0)
        await board.announce(news)
        assert all((label, news) in board.notes for label in labels[board]), (
            "the caller sees its hooks' calls"
        )

    labels = {Board(): random.choices("abc", k=random.randrange(4)) for _ in range(3)}
    expected, results = Counter(), []
    async with AsyncExitStack() as stack:
        replicas = [await stack.enter_async_context(Replica(client, "app", {"it": each})) for each in labels]
        for board, own in labels.items():
            board.hooks += [functools.partial(hook, board, label) for label in own]
            expected |= Counter((label, news) for label in own for news in range(8))
        await asyncio.gather(*(announce(random.choice(list(labels)), news) for news in range(8)))
        for each in replicas:
            await each.refresh()
        await asyncio.gather(*(call for call, _ in results))
        for each in replicas:
            await each.refresh()
    async with Replica(client, "app", {"it": (later := Board())}):
        assert Counter(later.notes) == expected
        assert all(board.notes == later.notes for board in labels)
        assert all(later.notes[call.result() - 1] == words for call, words in results)


@pytest.mark.parametrize("count", [10, pytest.param(1000, marks=pytest.mark.soak)])
async def test_random_hooks_take_effect_once_despite_late_appends(store, monkeypatch, count: int) -> None:
    async def delayed(*arguments: object) -> None:
        for _ in range(random.randrange(40)):
            await asyncio.sleep(0)
        await append(*arguments)

    async def unreliable(*arguments: object) -> None:
        if random.random() < 0.3:
            late.append(asyncio.create_task(delayed(*arguments)))
            raise Unavailable(transient("deadline", "no response"))
        await delayed(*arguments)

    append = Log.append
    monkeypatch.setattr(Log, "append", unreliable)
    monkeypatch.setattr(replica, "SEGMENT_ENTRIES_MAX", 3)
    for seed in seeds(count):
        print("seed", seed)
        random, late = Random(seed), []
        await run_random_hooks(store, random)
        await asyncio.gather(*late)
        await store.delete_prefix("app/")


@pytest.mark.parametrize("raftkv_settings", [{"transaction_operations_max": 9}])
async def test_the_calls_of_hooks_fit_into_small_transactions(client: Client) -> None:
    await run_random_hooks(client, Random(5))


async def test_a_replicated_method_can_itself_be_the_hook_of_one_process(store) -> None:
    one, two = Board(), Board()
    async with Replica(store, "app", {"it": one}), Replica(store, "app", {"it": two}) as second:
        one.hooks += [one.note, functools.partial(one.note, "partial")]
        await one.announce(1)
        one.hooks.remove(one.note)
        await second.refresh()
    assert one.notes == two.notes == [(1,), ("partial", 1)]


async def test_a_table_of_an_objects_own_methods_has_no_hooks(store) -> None:
    async with Replica(store, "app", {"it": (board := Board())}):
        assert "note" in board.table
        assert await board.dispatch("note") == 1


async def test_a_log_keeps_its_rule_for_hooks_until_a_writer_chooses_another(store) -> None:
    for hooks, results in ((None, []), (False, [2]), (None, [3]), (True, []), (None, []), (False, [6])):
        board = Board()
        board.hooks.append(lambda news, board=board: board.note(news))
        async with Replica(store, "app", {"it": board}, hooks=hooks):
            assert await board.announce("news") == results


@pytest.mark.parametrize(("other", "count"), [("mail", 1), ("text", 2)])
async def test_hooks_that_share_a_helper_and_a_decorator_are_told_apart(store, other, count) -> None:
    def decorated(hook, board):
        return lambda news: hook(board)

    def note_sent(board) -> None:
        board.note("sent")

    def mail(board) -> None:
        note_sent(board)

    def text(board) -> None:
        note_sent(board)

    one, two = Board(), Board()
    one.hooks, two.hooks = [decorated(mail, one)], [decorated({"mail": mail, "text": text}[other], two)]
    async with Replica(store, "app", {"it": one}), Replica(store, "app", {"it": two}) as second:
        await one.announce(1)
        await second.refresh()
    assert two.notes == [("sent",)] * count


async def test_equal_calls_of_different_hooks_both_take_effect(store) -> None:
    def send_mail(news: object) -> None:
        one.note("sent")

    def send_text(news: object) -> None:
        two.note("sent")

    one, two = Board(), Board()
    one.hooks, two.hooks = [send_mail], [send_text]
    async with Replica(store, "app", {"it": one}), Replica(store, "app", {"it": two}) as second:
        await one.announce(1)
        await second.refresh()
    assert two.notes == [("sent",), ("sent",)]


@pytest.mark.parametrize(("hooks", "warnings"), [(None, 1), (True, 0), (False, 0)])
async def test_a_deferred_call_warns_once_unless_the_program_has_chosen(
    store, caplog, hooks, warnings
) -> None:
    async with Replica(store, "app", {"it": (board := Board())}, hooks=hooks):
        await board.dispatch("note")
        assert "call_deferred" not in caplog.text
        board.hooks.append(lambda news: board.note(news))
        await asyncio.gather(board.announce(1), board.announce(2))
    assert caplog.text.count("call_deferred") == warnings


async def test_a_write_of_0_2_0_does_not_turn_off_hooks_that_are_in_use(store, caplog) -> None:
    one, two = Board(), Board()
    one.hooks.append(lambda news: one.note(news))
    async with Replica(store, "app", {"it": one}) as first:
        await one.announce(1)
        await Log(store, "app").append(Entry(1, "no-version", []), 1)
        await first.refresh()
        await one.announce(2)
    assert caplog.text.count("hooks_unsupported") == 1
    async with Replica(store, "app", {"it": two}):
        assert one.notes == two.notes == [(1,), (2,)]


@pytest.mark.parametrize(("written_with", "results"), [("0.2", [1]), ("", [])])
async def test_a_program_of_0_2_0_starts_a_log_without_hooks_but_follows_an_existing_one(
    store, monkeypatch, written_with, results
) -> None:
    monkeypatch.setenv("RAFTKV_COMPAT", written_with)
    async with Replica(store, "app", {"it": (first := Board())}):
        await first.announce("unheard")
    monkeypatch.setenv("RAFTKV_COMPAT", "0.2")
    async with Replica(store, "app", {"it": (board := Board())}):
        board.hooks.append(lambda news: board.note(news))
        assert await board.announce("news") == results


async def test_a_hook_that_was_looked_up_too_early_is_reported_where_it_fails(store, caplog) -> None:
    one, two = Board(), Board()
    two.hooks.append(two.note)
    async with Replica(store, "app", {"it": one}), Replica(store, "app", {"it": two}) as second:
        await one.announce(1)
        await second.refresh()
    assert "call_failed method=note" in caplog.text
