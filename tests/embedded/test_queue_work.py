"""`Queue.work` in both clients."""

from __future__ import annotations

import asyncio
import gc
import logging
import re
import signal
import sys
import threading
import weakref
from collections.abc import Iterator

import pytest

from raftkv.client import Client, Job, SyncClient
from raftkv.client.queue_protocol import QueueRequests
from raftkv.client.synchronous import SyncQueue
from raftkv.client.transport.connections import Connections
from tests.embedded.queues import HOUR_S, list_jobs

pytestmark = [pytest.mark.team("mail/"), pytest.mark.usefixtures("patient_take")]


@pytest.fixture
def sync_client(raftkv_node, team_run) -> Iterator[SyncClient]:
    with SyncClient(None if team_run else raftkv_node.url, timeout_s=100) as client:
        yield client


@pytest.fixture
def queue(sync_client: SyncClient) -> SyncQueue:
    return sync_client.queue("mail", ttl_s=HOUR_S, backoff_s=HOUR_S)


def states(queue: SyncQueue) -> list[tuple[int, str, int]]:
    return [(job.id, job.state, job.attempts) for job in queue.jobs()]


async def test_a_worker_continues_after_failed_and_lost_jobs(client: Client, caplog) -> None:
    queue, stop, seen = client.queue("mail", ttl_s=HOUR_S, attempts_max=1), asyncio.Event(), []
    values = [b"first", b"", b"\xff" * 100_000, b"fail", b"lose", b"stop", b"left"]
    for value in values:
        await queue.put(value)

    async def handle(job: Job) -> None:
        await client.put("mail/sent", "", lock=job)
        seen.append(job.value)
        if job.value == b"fail":
            raise ValueError("no address")
        if job.value == b"lose":
            await queue.delete(job.id)
        if job.value == b"stop":
            stop.set()

    await queue.work(handle, stop=stop)
    assert seen == values[:-1]
    assert [(job.id, job.state, job.attempts) for job in await list_jobs(queue)] == [
        (7, "ready", 0),
        (4, "dead", 1),
    ]
    assert "ValueError: no address" in caplog.text


def test_a_blocking_handler_runs_on_the_calling_thread(queue: SyncQueue) -> None:
    stop, threads = threading.Event(), []
    for value in ("1", "not a number", "3", "4", "5"):
        queue.put(value)

    def handle(job: Job) -> None:
        threads.append(threading.current_thread())
        if int(job.value) == 4:
            stop.set()

    queue.work(handle, stop=stop)
    assert threads == [threading.current_thread()] * 4
    assert states(queue) == [(2, "delayed", 1), (5, "ready", 0)]


def test_a_cancellation_within_a_blocking_handler_fails_only_its_job(queue: SyncQueue) -> None:
    stop = threading.Event()
    queue.put("job")

    def handle(_: Job) -> None:
        stop.set()
        raise asyncio.CancelledError

    queue.work(handle, stop=stop)
    assert states(queue) == [(1, "delayed", 1)]


def test_an_exit_in_the_handler_returns_the_job(queue: SyncQueue) -> None:
    queue.put("job")
    with pytest.raises(SystemExit):
        queue.work(lambda _: sys.exit())
    assert states(queue) == [(1, "ready", 1)]


def test_an_interrupt_between_two_jobs_costs_no_attempt(queue: SyncQueue, monkeypatch) -> None:
    complete_and_claim = QueueRequests.complete_and_claim

    async def interrupted(*arguments) -> None:
        assert await complete_and_claim(*arguments)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        await asyncio.Future()

    monkeypatch.setattr(QueueRequests, "complete_and_claim", interrupted)
    monkeypatch.setattr("raftkv.client.queue_attempt.CANCELLED_S", 100)
    monkeypatch.setattr("raftkv.client.queue_protocol.CANCELLED_S", 100)
    for value in "12":
        queue.put(value)
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            queue.work(lambda _: None)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert states(queue) == [(2, "ready", 0)]


@pytest.mark.parametrize("handler", [None, lambda _: asyncio.sleep(0), lambda job: (yield job)])
def test_a_handler_that_would_not_run_completes_no_job(queue: SyncQueue, handler, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.client.queue_attempt.CANCELLED_S", 100)
    queue.put("job")
    with pytest.raises(TypeError, match="handler"):
        queue.work(handler)
    assert states(queue) == [(1, "ready", 0)]


async def test_the_data_of_a_failed_job_is_freed_without_a_collection(client: Client, monkeypatch) -> None:
    queue, stop, references = client.queue("mail", ttl_s=HOUR_S, backoff_s=HOUR_S), asyncio.Event(), []

    async def handle(job: Job) -> None:
        data = {asyncio.current_task()}  # An AnyIO scope or a timeout refers to the task too.
        references.append(weakref.ref(data))
        stop.set()
        raise ValueError

    monkeypatch.setattr(logging.getLogger("raftkv.client"), "disabled", True)  # pytest keeps the records.
    await queue.put("fail")
    gc.disable()
    try:
        await queue.work(handle, stop=stop)
        assert [each() for each in references] == [None]
    finally:
        gc.enable()


def test_the_error_of_a_job_is_logged_on_the_thread_that_ran_it(queue: SyncQueue, monkeypatch) -> None:
    stop, threads = threading.Event(), {}

    def note(record: logging.LogRecord) -> bool:
        threads[record.msg.split()[0]] = (threading.current_thread(), asyncio._get_running_loop())
        return True

    def handle(job: Job) -> None:
        stop.set()
        raise ValueError

    monkeypatch.setattr(log := logging.getLogger("raftkv.client"), "filters", [*log.filters, note])
    queue.put("fail")
    queue.work(handle, stop=stop)
    assert threads["handler_failed"] == (threading.current_thread(), None)


def test_a_log_handler_that_raises_on_the_event_loop_ends_no_worker(sync_client, monkeypatch, capsys) -> None:
    queue, stop = sync_client.queue("mail", ttl_s=HOUR_S, attempts_max=1), threading.Event()

    def like_django(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.INFO and asyncio._get_running_loop():
            raise RuntimeError(f"cannot store {record.msg}")
        return True

    def handle(job: Job) -> None:
        if job.value == b"fail":
            raise ValueError
        queue.delete(job.id)
        stop.set()

    monkeypatch.setattr(log := logging.getLogger("raftkv.client"), "filters", [*log.filters, like_django])
    for value in ("fail", "lose"):
        queue.put(value)
    queue.work(handle, stop=stop)
    assert re.findall(r"Error: cannot store (\w+)", capsys.readouterr().err) == ["dead_letter", "job_lost"]


@pytest.mark.team("mail/", proxy=True)
async def test_workers_that_finish_together_run_each_job_once(client: Client, monkeypatch) -> None:
    queue, barrier, stop = client.queue("mail", ttl_s=HOUR_S), asyncio.Barrier(4), asyncio.Event()
    seen, batches = [], []

    def record(connections, url, body, *arguments, multiplex=Connections.multiplex, **options):
        batches.append(body)
        return multiplex(connections, url, body, *arguments, **options)

    async def handle(job: Job) -> None:
        seen.append((job.id, job.attempt))
        if len(seen) == 20:
            stop.set()
        await barrier.wait()

    monkeypatch.setattr(Connections, "multiplex", record)
    monkeypatch.setattr("raftkv.client.transport.pipelining.PROBE_WAIT_SHARE", 10)
    monkeypatch.setattr("raftkv.client.transport.requests.ATTEMPT_SECONDS_FIRST", 100)
    ids = await asyncio.gather(*(queue.put("") for _ in range(20)))
    await asyncio.gather(*(queue.work(handle, stop=stop) for _ in range(4)))
    assert (sorted(seen), await list_jobs(queue)) == ([(id, 1) for id in sorted(ids)], [])
    assert any(b"/v1/queues/next" in body for body in batches)
