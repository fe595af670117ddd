"""As a decorator, the lock of a `SyncClient` is held while the body runs, whatever kind of function it is."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv.client import SyncClient


@pytest.fixture
def blocking(raftkv_node) -> SyncClient:
    return raftkv_node.client


def is_held(client: SyncClient) -> bool:
    return client.lock_holder("jobs")["token"] is not None


@pytest.mark.team("jobs/")
def test_threads_take_turns_at_a_function(blocking) -> None:
    @blocking.lock("jobs")
    def work(_: int) -> int:
        return blocking.lock_holder("jobs")["token"]

    with ThreadPoolExecutor(4) as threads:
        assert len(set(threads.map(work, range(4))) - {None}) == 4


@pytest.mark.team("jobs/")
async def test_coroutines_of_one_loop_take_turns(blocking, client) -> None:
    @blocking.lock("jobs")
    async def work() -> int:
        return (await client.lock_holder("jobs"))["token"]

    assert len(set(await asyncio.gather(work(), work(), work())) - {None}) == 3
    assert not is_held(blocking)


@pytest.mark.team("jobs/")
async def test_cancelled_coroutines_leave_the_lock_and_its_queue(blocking, client) -> None:
    @blocking.lock("jobs", ttl_s=1000)
    async def work() -> None:
        await asyncio.Event().wait()

    tasks = [asyncio.create_task(work()) for _ in range(2)]
    while not (await client.lock_holder("jobs"))["waiting"]:
        pass
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert not is_held(blocking)


@pytest.mark.team("jobs/")
def test_a_generator_holds_the_lock_from_its_first_step_to_its_end(blocking) -> None:
    @blocking.lock("jobs")
    def steps():
        yield (yield is_held(blocking))

    running = steps()
    assert not is_held(blocking)
    assert (next(running), running.send("sent"), is_held(blocking)) == (True, "sent", True)
    running.close()
    assert not is_held(blocking)


async def test_an_asynchronous_generator_does_too(blocking) -> None:
    @blocking.lock("jobs")
    async def steps():
        try:
            yield (yield is_held(blocking))
        except KeyError:
            yield "caught"
        finally:
            at_end.append(is_held(blocking))

    at_end, running = [], steps()
    assert (await anext(running), await running.asend("sent")) == (True, "sent")
    assert await running.athrow(KeyError()) == "caught"
    await running.aclose()
    assert [step async for step in steps()] == [True, None]
    assert (at_end, is_held(blocking)) == ([True, True], False)


async def coroutine() -> None: ...


def generator():
    yield


async def asynchronous_generator():
    yield


@pytest.mark.parametrize("function", [coroutine, generator, asynchronous_generator])
def test_a_body_that_another_decorator_hides_is_refused(blocking, function) -> None:
    hidden = functools.wraps(function)(lambda: function())
    with pytest.raises(TypeError, match=f"the body of {function.__name__} would run after"):
        blocking.lock("jobs")(hidden)()


@pytest.mark.parametrize(
    "manager", [contextlib.contextmanager(generator), contextlib.asynccontextmanager(asynchronous_generator)]
)
def test_the_body_of_a_context_manager_is_refused_too(blocking, manager) -> None:
    with pytest.raises(TypeError, match="put this decorator directly above the `def`"):
        blocking.lock("jobs")(manager)()


def test_a_lock_directly_above_the_def_lasts_for_a_context_managers_block(blocking) -> None:
    with contextlib.contextmanager(blocking.lock("jobs")(generator))():
        assert is_held(blocking)
    assert not is_held(blocking)


def test_a_function_may_return_a_generator_of_its_results(blocking) -> None:
    assert list(blocking.lock("jobs")(lambda: (number for number in (1, 2)))()) == [1, 2]


async def test_a_plain_function_may_return_a_coroutine_after_its_work(blocking, caplog) -> None:
    @blocking.lock("jobs")
    def work():
        return asyncio.sleep(0, is_held(blocking))

    assert (await work(), await work(), is_held(blocking)) == (True, True, False)
    assert caplog.text.count("awaited_outside_block") == 1
