"""The program's log handlers never run on the thread of a `SyncClient`."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import SimpleNamespace

import pytest

from raftkv.client import SyncClient, log_relay
from tests.support.waiting import HANG_S, wait_until
from tests.unit.client.virtual import N1

log = logging.getLogger("raftkv.client")


class Handler(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []
        self.before: Callable[[logging.LogRecord], object] = lambda _: None

    def emit(self, record: logging.LogRecord) -> None:
        self.before(record)
        self.messages.append(record.getMessage())


@pytest.fixture
def handler() -> Iterator[Handler]:
    log.addHandler(handler := Handler())
    yield handler
    log.removeHandler(handler)


@pytest.fixture
def client(handler: Handler, monkeypatch) -> Iterator[SyncClient]:
    monkeypatch.setattr(log_relay, "WAIT_S", HANG_S)
    monkeypatch.setattr("raftkv.client.loop_thread.CLOSE_S", HANG_S)
    with SyncClient(N1) as client:
        yield client


async def warn(*messages: str) -> None:
    for message in messages:
        log_relay.log.warning(message)


def test_a_call_returns_after_its_records_have_been_handled_in_its_context(client, handler) -> None:
    request, seen = ContextVar[int]("request"), []
    handler.before = lambda _: seen.append((request.get(), asyncio._get_running_loop()))
    request.set(57)
    client.run(warn("first", "second"))
    assert (handler.messages, seen) == (["first", "second"], [(57, None)] * 2)


def test_a_blocked_handler_stops_no_call_and_close_delivers_its_backlog(client, handler, monkeypatch) -> None:
    monkeypatch.setattr(log_relay, "WAIT_S", 0)
    monkeypatch.setattr(log_relay, "BACKLOG_MAX", 3)
    is_closing = threading.Event()
    handler.before = lambda _: is_closing.wait(HANG_S)

    async def wait_for_close() -> None:
        asyncio.create_task(asyncio.sleep(HANG_S)).add_done_callback(lambda _: is_closing.set())

    client.run(warn(*"abcd"))
    client.run(wait_for_close())
    assert handler.messages == []
    client.close()
    assert handler.messages == ["a", "b", "c"]


def test_a_handler_may_call_the_client_or_fail(client, handler, monkeypatch) -> None:
    monkeypatch.setattr(log_relay, "WAIT_S", 0.01)
    handler.before = lambda record: client.run(asyncio.sleep(int(record.msg)))
    client.run(warn("not a number", "0"))
    wait_until(lambda: handler.messages == ["0"], "the second record")


def test_the_records_of_other_threads_are_handled_there(client, handler) -> None:
    threads = []
    handler.before = lambda _: threads.append(threading.current_thread())
    client.run(asyncio.sleep(0))
    asyncio.run(warn("from an asynchronous client"))
    assert threads == [threading.current_thread()]


def test_one_thread_handles_all_records_until_the_client_is_closed(client, handler) -> None:
    threads = set()
    handler.before = lambda _: threads.add(threading.current_thread())
    client.run(warn("a", "b"))
    client.run(warn("c"))
    client.close()
    assert ([each.is_alive() for each in threads], handler.messages) == ([False], [*"abc"])


@pytest.mark.parametrize("is_configured", [True, False])
def test_the_connections_of_django_are_closed_after_each_record(client, handler, monkeypatch, is_configured):
    events = []
    handler.before = lambda _: events.append(("handled", threading.get_ident()))
    connections = SimpleNamespace(close_all=lambda: events.append(("closed", threading.get_ident())))
    monkeypatch.setitem(
        sys.modules, "django.conf", SimpleNamespace(settings=SimpleNamespace(configured=is_configured))
    )
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(connections=connections))
    monkeypatch.setitem(sys.modules, "django.db.backends.base.base", SimpleNamespace())
    client.run(warn("a", "b"))
    assert events == [(event, events[0][1]) for event in ("handled", "closed")[: 1 + is_configured] * 2]


@pytest.mark.parametrize("is_patched", [False, True])
def test_nothing_is_relayed_once_eventlet_has_patched_threads(
    client, handler, monkeypatch, is_patched
) -> None:
    names = []
    handler.before = lambda _: names.append(threading.current_thread().name)
    client.run(asyncio.sleep(0))
    monkeypatch.setitem(
        sys.modules, "eventlet.patcher", SimpleNamespace(is_monkey_patched=lambda _: is_patched)
    )
    client.run(warn("a"))
    assert names == ["raftkv-client" if is_patched else "raftkv-log"]


def test_the_stack_names_the_origin_of_a_record(client, handler) -> None:
    """That is where loguru looks for it."""

    def note_origin(_: logging.LogRecord) -> None:
        modules = [frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(sys._getframe())]
        origins.append(next(each for each in modules[modules.index("logging") :] if each != "logging"))

    origins, handler.before = [], note_origin
    asyncio.run(warn("asynchronous"))
    client.run(warn("relayed"))
    assert origins == [__name__, "raftkv.client.log_relay"]


def test_a_record_is_handled_once_if_no_thread_can_start(client, handler, monkeypatch) -> None:
    def fail(_: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    client.run(asyncio.sleep(0))
    monkeypatch.setattr(threading.Thread, "start", fail)
    client.run(warn("last words"))
    assert handler.messages == ["last words"]


EXITS_WITH_A_BACKLOG = """
import atexit, logging, threading
from raftkv.client import SyncClient, log_relay

class Mail(logging.Handler):
    def emit(self, record):
        print(record.getMessage(), flush=True)

async def warn():
    for number in range(500):
        log_relay.log.warning(number)

is_exiting, log_relay.WAIT_S = threading.Event(), 0
atexit.register(is_exiting.set)
logging.getLogger("raftkv.client").addFilter(lambda _: is_exiting.wait())
logging.getLogger("raftkv.client").addHandler(Mail())
client = SyncClient("127.0.0.1:1")
client.run(warn())
"""


@pytest.mark.slow
def test_a_backlog_is_delivered_before_the_program_exits() -> None:
    output = subprocess.check_output([sys.executable, "-c", EXITS_WITH_A_BACKLOG], text=True, timeout=HANG_S)
    assert output.split() == list(map(str, range(500)))


LOGS_FROM_ELSEWHERE = """
import sys
if sys.argv[1] == "gevent":
    from gevent import monkey; monkey.patch_all()
import asyncio, logging, os, threading
from raftkv.client import SyncClient, log_relay

async def warn(message, after=None):
    if after is not None:
        await after.wait()
    log_relay.log.warning(message)

async def warn_later(after):
    return asyncio.create_task(warn("first", after))

async def finish(task, after):
    after.set()
    await task

log_relay.WAIT_S = 3600
logging.basicConfig(stream=sys.stdout, format="%(message)s")
client = SyncClient("127.0.0.1:1")
if sys.argv[1] == "gevent":  # The task belongs to a thread whose hub never runs again.
    from gevent.threadpool import ThreadPoolExecutor
    task = ThreadPoolExecutor(1).submit(client.run, warn_later(event := asyncio.Event())).result()
    client.run(finish(task, event))
elif sys.argv[1] == "late gevent":  # A hook of the server creates the client before the worker patches.
    client.run(asyncio.sleep(0))
    from gevent import monkey; monkey.patch_all(ssl=False)
    client.run(warn("first"))
else:
    client.run(warn("first"))
    if os.fork():
        os.wait()
        sys.exit()
    client = SyncClient("127.0.0.1:1")
client.run(warn("second"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("host", ["gevent", "late gevent", "fork"])
def test_records_are_handled_under_gevent_and_after_a_fork(host: str) -> None:
    if "gevent" in host:
        pytest.importorskip("gevent", reason="only the `dev` extra has it")
    command = [sys.executable, "-c", LOGS_FROM_ELSEWHERE, host]
    assert subprocess.check_output(command, text=True, timeout=HANG_S).split() == ["first", "second"]
