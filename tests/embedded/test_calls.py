"""A call and its result, apart from the replica that sends it."""

from __future__ import annotations

import os
import pickle
import sys
import threading

import pytest
from pysyncobj import SyncObjConsumer, replicated
from pysyncobj.batteries import ReplCounter

from raftkv.objects import CallFailed, ReplicaError
from raftkv.objects.calls import Call
from raftkv.objects.consumers import Consumers
from raftkv.objects.results import Home, Result
from raftkv.objects.state.codec import Codec


def test_a_result_cannot_be_waited_for_in_a_forked_process() -> None:
    home = Home()
    home.pid = os.getpid() + 1

    for wait in (Result(home).result, lambda: Result(home).add_done_callback(print)):
        with pytest.raises(RuntimeError, match=r"^this Replica .*fork"):
            wait()
    with pytest.raises(TimeoutError):
        Result(home).result(0)


def test_a_callback_ends_the_program_only_from_the_main_thread(caplog: pytest.LogCaptureFixture) -> None:
    on_main, on_other = Result(Home()), Result(Home())
    for result in (on_main, on_other):
        result.add_done_callback(lambda _: sys.exit(3))

    thread = threading.Thread(target=on_other.complete, args=(None,))
    thread.start()
    thread.join()
    assert caplog.messages == ["callback_failed reason=SystemExit(3)"]
    with pytest.raises(SystemExit):
        on_main.complete(None)


def test_only_an_error_that_nobody_has_retrieved_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    ignored, retrieved, succeeded = (Call(name, Home()) for name in ("ignored", "retrieved", "succeeded"))
    for call in (ignored, retrieved):
        call.fail(KeyError("k"))
    retrieved.exception()
    succeeded.complete(None)

    del call, ignored, retrieved, succeeded
    assert caplog.messages == ["call_failed method=ignored reason=KeyError('k')"]


async def test_a_call_that_times_out_has_an_unknown_outcome_also_in_another_process() -> None:
    with pytest.raises(CallFailed, match="no result within 0 s") as raised:
        await Call("it.inc", Home(), timeout_s=0)

    copy = pickle.loads(pickle.dumps(raised.value))
    assert (copy.errorCode, copy.outcome, str(copy)) == ("Timeout", "unknown", str(raised.value))


class Adder(SyncObjConsumer):
    @replicated
    def add(self, one: int, other: int) -> int:
        return one + other


def test_a_wrong_call_is_skipped_unless_it_fitted_in_its_writer(caplog) -> None:
    consumers, call = Consumers({"it": Adder()}, Codec(), 0), ("it", "add_v0", (1,), {})

    _, error = consumers.apply(Codec().encode(call), None)
    assert caplog.messages == [f"call_skipped method=it.add_v0 reason={error!r}"]
    with pytest.raises(ReplicaError, match="don't fit its parameters"):
        consumers.apply(Codec().encode(list(call)), 0)


def test_objects_and_types_that_cannot_work_are_refused_at_once() -> None:
    counter = ReplCounter()
    with pytest.raises(ValueError, match="under two names"):
        Consumers({"a": counter, "b": counter}, Codec(), 0)
    with pytest.raises(TypeError, match="must be classes, not 1"):
        Codec([1])
    with pytest.raises(ValueError, match="two registered types are named Adder"):
        Codec([Adder, type("Adder", (), {})])

    Consumers({"a": counter}, Codec(), 0)
    with pytest.raises(RuntimeError, match="inc was called before its Replica had started"):
        counter.inc()
