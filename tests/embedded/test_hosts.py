"""The client, replicas and nodes in real programs: servers, process pools, forks, gevent, and at exit."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.waiting import HANG_S, wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
GUNICORN = (
    "gunicorn tests.embedded.hosted.wsgi:app --workers 2 --timeout 0 --no-control-socket --bind fd://{}"
)
UVICORN = "uvicorn tests.embedded.hosted.asgi:app --workers 2 --timeout-worker-healthcheck 300 --fd {}"


@contextmanager
def serving(command: str, node_url: str, log: Path, **environment: str) -> Iterator[Callable[[object], dict]]:
    """Gives the block a function that sends a request. The server must stop cleanly afterwards."""
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        server = subprocess.Popen(
            [sys.executable, "-m", *command.format(listener.fileno()).split()],
            cwd=ROOT,
            env={**os.environ, "RAFTKV_ENDPOINTS": node_url, **environment},
            pass_fds=[listener.fileno()],
            stdout=output,
            stderr=output,
        )

    def request(_: object) -> dict:
        with urllib.request.urlopen(url, b"x" * 100_000, timeout=HANG_S) as response:
            return json.load(response)

    try:
        yield request
    finally:
        server.terminate()
        server.wait(HANG_S)
        print(log.read_text())
    assert "Traceback" not in log.read_text()


def run(*arguments: object) -> str:
    result = subprocess.run(
        [sys.executable, *map(str, arguments)], cwd=ROOT, capture_output=True, text=True, timeout=HANG_S
    )
    # On a busy machine, a node rightly reports slow requests.
    errors = [line for line in result.stderr.splitlines() if not line.startswith("request_slow ")]
    assert (result.returncode, errors) == (0, []), result.stderr
    return result.stdout


@pytest.mark.parametrize("options", ["", "--preload", "--worker-class gevent"])
def test_gunicorn_workers_share_objects(raftkv_node, tmp_path: Path, options: str) -> None:
    with (
        serving(f"{GUNICORN} {options}", raftkv_node.url, tmp_path / "log") as request,
        ThreadPoolExecutor(6) as pool,
    ):
        assert sorted(answer["visits"] for answer in pool.map(request, range(12))) == list(range(1, 13))
    assert raftkv_node.client.get("settings/upload").value == b"x" * 100_000


def test_a_replica_from_before_gunicorns_fork_says_what_to_do(raftkv_node, tmp_path: Path) -> None:
    with serving(
        f"{GUNICORN} --preload", raftkv_node.url, tmp_path / "log", CONNECT_AT_IMPORT="1"
    ) as request:
        assert "create a new one in each process" in request(None)["error"]


def test_uvicorn_workers_share_objects(raftkv_node, tmp_path: Path) -> None:
    with serving(UVICORN, raftkv_node.url, tmp_path / "log") as request, ThreadPoolExecutor(6) as pool:
        wait_until(lambda: raftkv_node.client.get_json("workers", 0) == 2)
        assert sorted(answer["visits"] for answer in pool.map(request, range(12))) == list(range(1, 13))


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_process_pool_returns_errors_and_lets_the_node_restart(tmp_path: Path, method: str) -> None:
    run("-W", "ignore::DeprecationWarning", "-m", "tests.embedded.hosted.pool", method, tmp_path)


FORK = """
import asyncio, logging, os, sys
from pysyncobj.batteries import ReplCounter
from raftkv.client import Client
from raftkv.embedded import Node
from raftkv.objects import Replica

visits, loop = ReplCounter(), asyncio.new_event_loop()
with (
    Node(data_dir=sys.argv[1]) as node,
    Replica(node.client, "app", {"visits": visits}) as replica,
    node.client.mirror("app/") as mirror,
    node.client.lock("jobs", ttl_s=300) as lock,
):
    asynchronous, inc = Client(node.url), visits.inc
    loop.run_until_complete(asynchronous.status())
    if not os.fork():
        for use in (
            inc, lambda: inc(sync=True), replica.refresh, replica.stopped.result,
            mirror.wait, node.client.status, node.stopped.result,
            lambda: asyncio.run(asynchronous.status()),
        ):
            try:
                print("no error:", use())
            except RuntimeError as error:
                assert "forked" in str(error), error
        logging.basicConfig(stream=sys.stdout, format="%(message).15s")
        print([(visits.get(), len(mirror.current)) for _ in range(2)])
        print(replica.connected, mirror.ready, type(mirror.error).__name__)
        sys.exit()  # leaves all blocks
    assert os.wait()[1] == 0
    node.client.put("still", "held", lock=lock)
    print(visits.inc(sync=True))
    loop.run_until_complete(asynchronous.close())
"""


def test_in_a_forked_child_only_reads_work_and_the_parent_goes_on(tmp_path: Path) -> None:
    assert run("-W", "ignore::DeprecationWarning", "-c", FORK, tmp_path).splitlines() == [
        "read_after_fork",
        "read_after_fork",
        "[(0, 0), (0, 0)]",
        "False False RuntimeError",
        "1",
    ]


EXIT = """
import atexit, contextlib, io, sys, threading

def work():
    node.client.put("large", b"x" * 900_000)
    node.client.put("file", io.BytesIO(b"content"))
    node.client.create_token(threading.current_thread().name, [("read", "app/")])
    print(visits.inc(sync=True))

stack = contextlib.ExitStack()
atexit.register(stack.close)  # before raftkv is imported, so it runs after any handler of raftkv's
atexit.register(work)

from pysyncobj.batteries import ReplCounter
from raftkv.access.secret import new_token
from raftkv.client import SyncClient
from raftkv.embedded import Node
from raftkv.objects import Replica

node = stack.enter_context(Node(data_dir=sys.argv[1], auth="tokens", bootstrap_token=new_token()[1]))
stack.enter_context(Replica(node.client, "app", {"visits": (visits := ReplCounter())}))
never_closed = SyncClient(node.url)
never_closed.check_ready(node.url, timeout_s=20)
threading.Thread(target=lambda: (threading.main_thread().join(), work()), name="service").start()
"""


def test_everything_works_after_the_main_thread_and_at_exit(tmp_path: Path) -> None:
    assert run("-c", EXIT, tmp_path) == "1\n2\n"


GEVENT = """
from gevent import monkey; monkey.patch_all()
import asyncio, sys, gevent
from raftkv.client import SyncClient
from raftkv.embedded import ConfigError, Node

def take():
    with one.queue("mail").take() as job:
        return job.value

with SyncClient(sys.argv[1]) as one, SyncClient(sys.argv[1].replace("127.0.0.1", "localhost")) as two:
    waiting = gevent.spawn(take)  # it must not block the other greenlets
    gevent.joinall([gevent.spawn(client.incr, "count") for client in (one, two) * 10], raise_error=True)
    two.queue("mail").put("a letter")
    print(waiting.get(), one.get("count").value, asyncio.run(asyncio.sleep(0, "no loop is running")))
try:
    Node(data_dir=sys.argv[2]).__enter__()
except ConfigError as error:
    print(error)
"""


def test_under_gevent_clients_work_and_a_node_refuses(raftkv_node, tmp_path: Path) -> None:
    clients, node = run("-c", GEVENT, raftkv_node.url, tmp_path).splitlines()
    assert clients == "b'a letter' b'20' no loop is running"
    assert "can't run under gevent" in node


GEVENT_CLIENTS = """
from gevent import monkey; monkey.patch_all()
import gc, os, sys
from gevent.hub import Hub
from raftkv.client import SyncClient

for _ in range(4):
    with SyncClient(sys.argv[1]) as client, client.lock("job"):
        client.incr("count")
    print(len(os.listdir("/dev/fd")))
gc.collect()
print(sum(type(each) is Hub for each in gc.get_objects()))
"""


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_under_gevent_a_closed_client_leaves_no_descriptor_or_hub(raftkv_node, host: str) -> None:
    *counts, hubs = run("-c", GEVENT_CLIENTS, raftkv_node.url.replace("127.0.0.1", host)).split()
    assert counts == [counts[0]] * 4
    assert int(hubs) <= 4  # The main thread has one, and a client's thread may still be ending.


LOOPS = """
import asyncio, gc, os, sys
from raftkv.client import Client

async def charge(times):
    await asyncio.gather(*(client.incr("charges") for _ in range(times)))
    return await client.get_json("charges")

client = Client(sys.argv[1], timeout_s=100)
print([asyncio.run(charge(300)) for _ in range(2)])  # so many that they wait for idempotency keys
with asyncio.Runner() as first:
    first.run(charge(1))
    try:
        asyncio.run(charge(1))
    except RuntimeError as error:
        print("another event loop" in str(error), first.run(charge(0)))

    stream, _ = first.run(client._requests.open("/v1/watch", {"key": "charges"}))
    if not os.fork():
        del stream, client
        gc.collect()
        os._exit(0)
    os.wait()
    first.run(client.put("charges", "seen"))
    first.run(stream.content.readuntil(b"seen"))
    stream.close()
asyncio.run(client.close())
"""


def test_a_client_moves_between_event_loops_and_keeps_its_streams_from_a_child(raftkv_node) -> None:
    assert run("-c", LOOPS, raftkv_node.url) == "[300, 600]\nTrue 601\n"
