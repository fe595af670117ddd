"""Order, fencing, attempts, backoff and dead letters, in the client and on the command line."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import sys
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from uuid import uuid4

import pytest
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.client import (
    Client,
    Compare,
    Delete,
    Enqueue,
    JobStatus,
    LockLost,
    NotFound,
    Put,
    Queue,
    QueueEmpty,
)
from raftkv.client.responses import BadRequest
from raftkv.client.transport.requests import Request, requests_of
from tests.embedded.queues import HOUR_S, fail, keys, list_jobs, take_all

pytestmark = [pytest.mark.team("mail/"), pytest.mark.usefixtures("patient_take")]

CLAIM = "mail/taken/000000000001"


async def test_a_job_that_is_written_again_while_it_runs_runs_again(client: Client) -> None:
    queue = client.queue("mail")
    await client.put("mail/jobs/order-17", "Old Street")
    async with queue.take():
        await client.put("mail/jobs/order-17", "New Street")
    async with queue.take(timeout_s=0) as job:
        assert (job.value, job.attempt) == (b"New Street", 1)
    assert await keys(client) == []


async def test_a_job_is_not_listed_with_the_failures_of_the_one_that_it_overwrote(client: Client) -> None:
    queue = client.queue("mail", backoff_s=0)
    for value in (b"old", b"new"):
        await client.put("mail/jobs/order-17", value)
        assert await list_jobs(queue) == [JobStatus("order-17", "ready", 0, "", value)]
        await fail(queue)
        assert [(job.attempts, bool(job.error)) for job in await list_jobs(queue)] == [(1, True)]


async def test_a_retry_does_not_overwrite_a_job_that_is_written_meanwhile(
    client: Client, monkeypatch
) -> None:
    queue = client.queue("mail", attempts_max=1)
    await client.put("mail/jobs/order-17", "old")
    await fail(queue)
    requeue = queue._requeue

    async def write_first(*arguments: object) -> bool:
        await client.put("mail/jobs/order-17", "new")
        return await requeue(*arguments)

    monkeypatch.setattr(queue, "_requeue", write_first)
    await queue.retry("order-17")
    assert [(job.state, job.value) for job in await list_jobs(queue)] == [
        ("ready", b"old"),
        ("ready", b"new"),
    ]


async def test_a_transaction_adds_the_jobs_of_its_branch_once(client: Client) -> None:
    is_new, key = Compare("mail/order", "exists", "==", False), uuid4()
    steps = [Put("mail/order", ""), Enqueue("mail", b"\xff"), Enqueue("mail", "later", timedelta(hours=1))]
    for _ in range(2):
        done = await client.txn([is_new], steps, idempotency_key=key)
        assert [each["id"] for each in done.responses[1:]] == [1, 2]
    assert not (await client.txn([is_new], steps)).succeeded
    assert await list_jobs(client.queue("mail")) == [
        JobStatus(1, "ready", 0, "", b"\xff"),
        JobStatus(2, "delayed", 0, "", b"later"),
    ]


def test_the_command_line_adds_a_job_in_a_transaction(raftkv_node) -> None:
    document = '{"success": [{"enqueue": {"queue": "mail", "json": {"key": 1}, "delay": "1h"}}]}'
    result = CliRunner().invoke(cli, ["--endpoints", raftkv_node.url, "kv", "txn", "-"], input=document)
    assert json.loads(result.stdout)["responses"][0]["id"] == 1
    assert list(raftkv_node.client.queue("mail").jobs()) == [JobStatus(1, "delayed", 0, "", b'{"key":1}')]


async def test_one_worker_gets_the_jobs_in_order(client: Client) -> None:
    queue = client.queue("mail")
    ids = [await queue.put(str(number)) for number in range(20)]
    for expected in ids:
        async with queue.take(timeout_s=100) as job:
            assert (job.id, job.value) == (expected, b"%d" % (expected - 1))


@pytest.mark.parametrize("raftkv_settings", [{}, {"transaction_operations_max": 16}])
@pytest.mark.slow
async def test_competing_workers_get_the_oldest_jobs(client: Client, raftkv_settings: dict) -> None:
    queue = client.queue("mail", ttl_s=HOUR_S)
    for _ in range(40):
        await queue.put("job")
    async with AsyncExitStack() as stack:
        jobs = await asyncio.gather(*(stack.enter_async_context(queue.take()) for _ in range(8)))
    assert sorted(job.id for job in jobs) == list(range(1, 9))


@pytest.mark.parametrize("timeout_s", [0, 0.05])
async def test_take_gives_up_after_its_timeout(client: Client, timeout_s: float) -> None:
    queue = client.queue("mail")
    with pytest.raises(QueueEmpty, match="mail has no job"):
        await queue.take(timeout_s=timeout_s).__aenter__()
    assert await client.leases() == ()
    await queue.put("ready")
    async with queue.take(timeout_s=timeout_s) as job:
        assert job.value == b"ready"


@pytest.mark.team("mail/", "result")
async def test_a_job_fences_the_writes_of_a_worker_that_has_lost_it(client: Client) -> None:
    queue = client.queue("mail")
    await queue.put("slow")
    stale = await (block := queue.take()).__aenter__()
    await client.put("result", "first", lock=stale)
    await client.end_lease((await client.get_item(CLAIM)).lease)
    async with queue.take() as job:
        assert job.token > stale.token
        await client.put("result", "second", lock=job)
        with pytest.raises(LockLost):
            await client.put("result", "stale", lock=stale)
    with pytest.raises(LockLost):
        await client.put("result", "finished", lock=job)
    with pytest.raises(LockLost):
        await block.__aexit__(None, None, None)


@pytest.mark.team("mail/", "result")
async def test_a_deleted_job_fences_its_worker(client: Client) -> None:
    queue = client.queue("mail")
    await queue.put("cancelled")
    with suppress(LockLost):
        async with queue.take() as job:
            await queue.delete(job.id)
            await client.put("result", "late", lock=job)
    assert await keys(client) == ["mail/last"]


@pytest.mark.slow
async def test_a_failed_job_is_delayed_while_others_go_ahead(client: Client) -> None:
    queue = client.queue("mail", backoff_s=HOUR_S, backoff_s_max=HOUR_S)
    await queue.put("bad")
    await fail(queue)
    for number in range(20):
        await queue.put(str(number))
        async with queue.take() as job:
            assert job.value == b"%d" % number
    assert await list_jobs(queue) == [JobStatus(1, "delayed", 1, "ValueError: no route", b"bad")]


async def test_the_delay_doubles_up_to_its_limit(client: Client) -> None:
    queue = client.queue("mail", backoff_s=1000, backoff_s_max=5000, attempts_max=None)
    await queue.put("bad")
    for attempt, delay_s in enumerate((1000, 2000, 4000, 5000, 5000), 1):
        assert await fail(queue) == attempt
        lease = (await client.get_item(CLAIM)).lease
        assert 0.8 * delay_s <= (await client.lease(lease))["ttl_ms"] / 1000 <= delay_s
        await client.end_lease(lease)


async def test_a_job_that_succeeds_after_its_delay_leaves_nothing_behind(client: Client) -> None:
    queue = client.queue("mail", backoff_s=0.01)
    await queue.put("flaky")
    await fail(queue)
    async with queue.take() as job:
        assert (job.id, job.attempt) == (1, 2)
        assert [job.state for job in await list_jobs(queue)] == ["running"]
    assert await keys(client) == ["mail/last"]


@pytest.mark.parametrize("value", [b"bad", b"", bytes(1 << 20)], ids=["text", "empty", "largest"])
@pytest.mark.slow
async def test_a_dead_letter_keeps_its_value_and_error_and_can_be_retried(
    client: Client, value: bytes, caplog
) -> None:
    queue = client.queue("mail", attempts_max=3, backoff_s=0)
    await queue.put(value)
    assert [await fail(queue, f"error {n}") for n in (1, 2, 3)] == [1, 2, 3]
    assert await list_jobs(queue) == [JobStatus(1, "dead", 3, "ValueError: error 3", value)]
    assert await list_jobs(queue, "ready") == []
    assert (
        "raftkv.client",
        logging.WARNING,
        "dead_letter queue='mail' id=1 attempts=3",
    ) in caplog.record_tuples
    await queue.retry(1)
    with pytest.raises(NotFound, match="no dead letter 1"):
        await queue.retry(1)
    async with queue.take() as job:
        assert (job.value, job.attempt) == (value, 1)
    assert await keys(client) == ["mail/last"]


async def test_a_job_that_kills_its_workers_becomes_a_dead_letter(client: Client) -> None:
    queue = client.queue("mail", attempts_max=2)
    await queue.put("poison")
    for _ in range(2):
        with pytest.raises(LockLost):
            async with queue.take():
                await client.end_lease((await client.get_item(CLAIM)).lease)
    worker = asyncio.create_task(fail(queue))
    await anext(client.watch(prefix="mail/dead/", initial=True))
    worker.cancel()
    await asyncio.wait([worker])
    (dead,) = await list_jobs(queue)
    assert (dead.state, dead.attempts) == ("dead", 2)
    assert "worker stopped" in dead.error


async def test_a_cancelled_worker_releases_its_job_without_a_delay(client: Client) -> None:
    queue = client.queue("mail", backoff_s=HOUR_S, ttl_s=HOUR_S)
    await queue.put("slow")
    with suppress(asyncio.CancelledError):
        async with queue.take():
            raise asyncio.CancelledError
    assert await list_jobs(queue) == [JobStatus(1, "ready", 1, "", b"slow")]


async def test_a_worker_that_lost_its_claim_does_not_disturb_the_next_one(client: Client) -> None:
    queue = client.queue("mail", attempts_max=1)
    await queue.put("slow")
    with suppress(ValueError):
        async with queue.take():
            await client.put(CLAIM, "", ttl_s=HOUR_S)
            raise ValueError
    assert [job.state for job in await list_jobs(queue)] == ["running"]


async def test_queues_of_released_versions_keep_working(client: Client) -> None:
    """They have only these keys. A claim without a lease comes from an import."""
    await client.txn([], [Put("mail/last", "1"), Put("mail/jobs/000000000001", "old"), Put(CLAIM, "")])
    queue = client.queue("mail", backoff_s=HOUR_S)
    assert await fail(queue) == 1
    claimed_by_old_worker = await client.txn([Compare(CLAIM, "exists", "==", False)], [Put(CLAIM, "")])
    assert not claimed_by_old_worker.succeeded


async def test_any_error_text_is_stored_and_truncated(client: Client) -> None:
    queue = client.queue("mail", attempts_max=1)
    await queue.put("bad")
    await fail(queue, "\udcff" + "x" * (2 << 20))
    (dead,) = await list_jobs(queue, "dead")
    assert dead.error.startswith("ValueError: \\udcffxx")
    assert len(dead.error) < 1100


@pytest.mark.parametrize("option", [{"attempts_max": 0}, {"backoff_s": -1}, {"backoff_s_max": float("nan")}])
def test_an_invalid_option_is_named_in_the_error(option: dict) -> None:
    with pytest.raises(ValueError, match=f"{next(iter(option))} must be"):
        Client("http://127.0.0.1:1").queue("mail", **option)


@pytest.mark.slow
def test_the_command_line_runs_lists_retries_and_deletes_jobs(raftkv_node, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("raftkv.client.queue_attempt.CANCELLED_S", 100)

    def run(*words: str, code: int = 0) -> str:
        result = CliRunner().invoke(cli, ["--endpoints", raftkv_node.url, "queue", *words])
        assert result.exit_code == code, result.output
        return result.output

    seen = tmp_path / "seen"
    script = f'echo "$RAFTKV_JOB_ID $RAFTKV_JOB_ATTEMPT $(cat)" >> {seen}; exit 7'
    run("put", "mail", "a letter")
    assert "no such command" in run("work", "mail", "--", "./missing", code=2)
    run("work", "mail", "--attempts", "2", "--backoff", "0", "--count", "2", "--", "sh", "-c", script)
    assert seen.read_text() == "1 1 a letter\n1 2 a letter\n"
    assert json.loads(run("list", "mail", "--state", "dead", "-o", "json")) == {
        "id": 1,
        "state": "dead",
        "attempts": 2,
        "value": "a letter",
        "error": "CommandFailed: exit code 7",
    }
    assert run("retry", "mail", "--all") == "retried 1\n"
    run("work", "mail", "--backoff", "0", "--count", "1", "--", "false")
    before = run("list", "mail")
    (broken := tmp_path / "broken").write_text("#!/no/such/interpreter\n")
    broken.chmod(0o755)
    assert "No such file" in run("work", "mail", "--", str(broken), code=2)
    assert run("list", "mail") == before, "a command that can't be executed costs no attempt"
    run("work", "mail", "--count", "1", "--", sys.executable, "-c", "")
    run("put", "mail", "another")
    run("delete", "mail", "2", "--yes")
    assert "has no job 2" in run("delete", "mail", "2", "--yes", code=3)
    assert run("list", "mail") == "id\tstate\tattempts\tvalue\terror\n"


async def delay_jobs(client: Client, name: str, count: int, at_once: int = 50) -> Queue:
    """Returns a queue that begins with `count` delayed jobs."""
    lease, numbers = await client.grant_lease(HOUR_S), range(1, count + 1)
    for at in range(0, count, at_once):
        jobs = [Put(f"{name}/jobs/{number:012}", "") for number in numbers[at : at + at_once]]
        claims = [Put(job.key.replace("/jobs/", "/taken/"), "backoff", lease=lease) for job in jobs]
        await client.txn(success=[*jobs, *claims, Put(f"{name}/last", str(count))])
    return client.queue(name)


async def first_take(client: Client) -> int | None:
    """Returns the job that a new process gets."""
    with suppress(QueueEmpty):
        async with client.queue("mail").take(timeout_s=0) as job:
            return job.id
    return None


@pytest.mark.parametrize("raftkv_settings", [{}, {"transaction_operations_max": 16}])
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (Delete("mail/taken/000000000035"), 35),
        (Put("mail/taken/000000000002", ""), 2),
        (Put("mail/taken/000000000035", ""), 35),
        (Delete("mail/jobs/000000000002"), 200),
        (Delete("mail/last"), 200),
    ],
    ids=["ready", "early import", "late import", "claim without a job", "no counter"],
)
@pytest.mark.team
async def test_a_first_take_gets_the_oldest_free_job(
    client: Client, raftkv_settings: dict, change: Put | Delete, expected: int
) -> None:
    await delay_jobs(client, "mail", 40, at_once=5)
    await client.txn(success=[change, Put("mail/jobs/000000000200", "")])
    assert await first_take(client) == expected


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.team
@pytest.mark.slow
async def test_a_worker_notices_every_change_among_delayed_jobs(client: Client, is_compacted: bool) -> None:
    queue = await delay_jobs(client, "mail", 6)
    await queue.delete(2)
    for expected in (7, 8):
        await queue.put("")
        assert await take_all(queue) == [expected]

    await client.delete("mail/taken/000000000005")  # Its delay is over.
    await client.put("mail/jobs/000000000002", "")  # as for a dead letter that is retried
    await client.put("mail/taken/000000000003", "")  # An import leaves a claim without a lease.
    await queue.delete(1)
    await queue.put("")
    if is_compacted:
        await requests_of(client).send_to_leader(
            Request("DELETE", "/v1/history", {"before": await client.revision()}), None
        )
    assert await take_all(queue) == [2, 3, 5, 9]


async def test_neither_put_nor_retry_overwrites_a_job_after_a_revert(client: Client) -> None:
    restored = {"jobs/000000000001": "a", "jobs/000000000002": "b", "dead/000000000001": "d"}
    await client.txn(success=[Put(f"mail/{key}", value) for key, value in restored.items()])
    queue = client.queue("mail")
    assert await queue.put("c") == 3
    await queue.retry(1)
    assert [job.value for job in await list_jobs(queue, "ready")] == [b"a", b"b", b"c", b"d"]


async def test_jobs_that_were_written_by_hand_are_delivered_in_key_order(client: Client) -> None:
    queue = client.queue("mail", attempts_max=1)
    await queue.put("numbered")
    await client.txn(success=[Put(f"mail/jobs/{name}", name) for name in ("0-urgent", "a/b", "failing")])
    await client.put("mail/attempts/README", "text")
    assert [job.id for job in await list_jobs(queue)] == ["0-urgent", 1, "a/b", "failing"]
    for expected in (b"0-urgent", b"numbered", b"a/b"):
        async with queue.take() as job:
            assert job.value == expected
            await client.delete("mail/attempts/README", lock=job)
    await fail(queue)
    assert (await client.get("mail/dead/failing")).value == b"failing"


async def test_a_dead_letter_can_be_deleted_like_a_job(client: Client) -> None:
    queue = client.queue("mail", attempts_max=1)
    await queue.put("bad")
    await fail(queue)
    await queue.delete(1)
    assert await keys(client) == ["mail/last"]


@pytest.mark.parametrize("folder", ["dead", "attempts", "errors", "taken"])
async def test_neither_put_nor_retry_takes_an_id_that_is_in_use(client: Client, folder: str) -> None:
    queue = client.queue("mail")
    await client.put(f"mail/{folder}/000000000001", "9")
    assert await queue.put("new") == 2
    await client.txn(success=[Put("mail/dead/000000000002", "old"), Put(f"mail/{folder}/000000000003", "9")])
    await queue.retry(2)
    assert [(job.id, job.value) for job in await list_jobs(queue, "ready")] == [(2, b"new"), (4, b"old")]


async def test_a_dead_letter_does_not_overwrite_one_with_its_id(client: Client) -> None:
    queue = client.queue("mail", attempts_max=1)
    await queue.put("new")
    await client.put("mail/dead/000000000001", "old")
    await fail(queue)
    old, new = await list_jobs(queue)
    assert (old.value, new) == (b"old", JobStatus(2, "dead", 1, "ValueError: no route", b"new"))


async def test_a_worker_leaves_a_nested_queue_alone(client: Client) -> None:
    await client.queue("mail/jobs").put("inner")
    assert await take_all(client.queue("mail")) == []


async def test_a_job_with_any_name_is_listed_retried_and_deleted_by_its_id(client: Client) -> None:
    queue = client.queue("mail", ttl_s=HOUR_S, attempts_max=1)
    for id in ("film.mp4", "2024/01", "a/jobs/b", "1_0", 7):
        await client.put(f"mail/jobs/{id}", "")
        with suppress(KeyError):
            async with queue.take() as job:
                await client.delete("mail/fenced", lock=job)
                raise KeyError
        assert [job.id] == [dead.id for dead in await list_jobs(queue, "dead")] == [id]
        await queue.retry(id)
        assert await keys(client) == [f"mail/jobs/{id}"]
        await queue.delete(id)
        assert await keys(client) == []


async def test_the_keys_of_a_nested_queue_are_no_named_jobs(client: Client) -> None:
    await client.queue("mail/jobs").put("")
    await client.queue("mail/dead/old").put("")
    assert await list_jobs(client.queue("mail")) == []
    with pytest.raises(NotFound):
        await client.queue("mail").delete("last")


@pytest.mark.parametrize("raftkv_settings", [{"key_bytes_max": 64}])
async def test_a_queue_accepts_only_jobs_that_can_be_claimed(client: Client, raftkv_settings: dict) -> None:
    longest = "mail/".ljust(64 - len("/fence/000000000001/7fffffffffffffff"), "x")
    await client.queue(longest).put("job")
    async with client.queue(longest, ttl_s=HOUR_S).take() as job:
        assert job.value == b"job"
    with pytest.raises(BadRequest, match="key_too_large"):
        await client.queue(longest + "x").put("job")


async def test_deleting_a_named_job_ends_only_its_own_claim(client: Client) -> None:
    queue = client.queue("mail", ttl_s=HOUR_S)
    await client.put("mail/jobs/2024/a", "")
    block = queue.take()
    job = await block.__aenter__()
    for folder in (2024, "2024"):
        with pytest.raises(NotFound):
            await queue.delete(folder)
    await client.delete("mail/fenced", lock=job)
    await queue.delete(job.id)
    assert await keys(client) == []
    with pytest.raises(LockLost):
        await block.__aexit__(None, None, None)


async def test_a_delayed_job_blocks_no_other_and_starts_with_its_first_attempt(client: Client) -> None:
    queue = client.queue("mail")
    await queue.put("later", delay_s=timedelta(hours=1))
    await queue.put("soon", delay_s=0.01)
    async with queue.take() as job:
        assert (job.value, job.attempt) == (b"soon", 1)
    await queue.put("now", delay_s=0)
    assert await list_jobs(queue) == [
        JobStatus(1, "delayed", 0, "", b"later"),
        JobStatus(3, "ready", 0, "", b"now"),
    ]
    for delay_s in (-1, math.nan, math.inf):
        with pytest.raises(ValueError, match="delay_s"):
            await queue.put("never", delay_s=delay_s)


@pytest.mark.parametrize("options", [{}, {"idempotency_ttl_s": HOUR_S, "delay_s": 0.1}])
async def test_a_repeated_put_adds_no_job_even_after_its_completion(client: Client, options: dict) -> None:
    queue, key = client.queue("mail"), str(uuid4())
    assert await queue.put("job", idempotency_key=key, **options) == 1
    async with queue.take():
        pass
    assert await queue.put("job", idempotency_key=key, **options) == 1
    with pytest.raises(BadRequest, match="idempotency_mismatch"):
        await queue.put("job", idempotency_key=key, **options | {"delay_s": 5})
    assert await list_jobs(queue) == []


def test_the_command_line_adds_a_delayed_job_once(raftkv_node) -> None:
    def run(*words: str) -> dict:
        result = CliRunner().invoke(cli, ["--endpoints", raftkv_node.url, "queue", *words, "-o", "json"])
        return json.loads(result.output)

    options = ("--delay=1h", f"--idempotency-key={uuid4()}", "--idempotency-ttl=1d")
    assert [run("put", "mail", "job", *options) for _ in range(2)] == [{"id": 1}] * 2
    assert run("list", "mail")["state"] == "delayed"
    assert run("stats", "mail") == {"waiting": 0, "delayed": 1, "taken": 0, "dead": 0}


def test_the_tenth_attempt_is_the_last_by_default(raftkv_node) -> None:
    client = raftkv_node.client
    queue = client.queue("mail", backoff_s=0)
    for _ in range(2):
        client.put(f"mail/attempts/{queue.put(''):012}", "9")
    with suppress(KeyError), queue.take():
        raise KeyError
    words = ["--endpoints", raftkv_node.url, "queue", "work", "mail", "--count=1", "--", "false"]
    assert CliRunner().invoke(cli, words).exit_code == 0
    assert [(job.state, job.attempts) for job in queue.jobs()] == [("dead", 10)] * 2
