"""PySyncObj's four kinds of example programs, ported by the table in docs/guide/replicated-objects.md."""

from __future__ import annotations

import http.server
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager

from pysyncobj import FAIL_REASON, SyncObjConsumer, replicated

from raftkv.client import SyncClient
from raftkv.objects import Replica
from tests.support.waiting import HANG_S, wait_until


@contextmanager
def process(url: str, consumer: SyncObjConsumer) -> Iterator[Replica]:
    with SyncClient(url, timeout_s=100) as client, Replica(client, "example", {"it": consumer}) as replica:
        yield replica


class Total(SyncObjConsumer):
    def __init__(self) -> None:
        super().__init__()
        self.__total = 0

    @replicated
    def add(self, amount: int, label: int) -> tuple[int, int]:
        self.__total += amount
        return self.__total, label

    def read(self) -> int:
        return self.__total


class Table(SyncObjConsumer):
    def __init__(self) -> None:
        super().__init__()
        self.__rows: dict[str, str] = {}

    @replicated
    def store(self, key: str, value: str) -> None:
        self.__rows[key] = value

    @replicated
    def remove(self, key: str) -> None:
        self.__rows.pop(key, None)

    def read(self, key: str) -> str | None:
        return self.__rows.get(key)


class Holders(SyncObjConsumer):
    def __init__(self, ttl: int) -> None:
        super().__init__()
        self.__until: dict[str, int] = {}
        self.__ttl = ttl

    @replicated
    def claim(self, who: str, now: int) -> None:
        self.__until = {name: until for name, until in self.__until.items() if until > now}
        if who in self.__until or not self.__until:
            self.__until[who] = now + self.__ttl

    def names(self) -> list[str]:
        return list(self.__until)


def test_a_counter_that_waits_for_a_leader_and_uses_callbacks(raftkv_node) -> None:
    results: list = []
    with process(raftkv_node.url, one := Total()) as replica, process(raftkv_node.url, two := Total()):
        assert replica.connected
        for label in range(3):
            one.add(10, label, callback=lambda *outcome: results.append(outcome))
        wait_until(lambda: two.read() == 30 and len(results) == 3)
    assert results == [((10 * (label + 1), label), FAIL_REASON.SUCCESS) for label in range(3)]
    assert not replica.connected


def test_a_table_whose_calls_nobody_waits_for(raftkv_node) -> None:
    with process(raftkv_node.url, one := Table()):
        one.store("a", "1"), one.store("b", "2"), one.remove("a")
    with process(raftkv_node.url, two := Table()):
        assert (two.read("a"), two.read("b")) == (None, "2")


def test_a_table_behind_an_http_server(raftkv_node) -> None:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            one.store(self.path, self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(201)
            self.end_headers()

    with (
        process(raftkv_node.url, one := Table()),
        process(raftkv_node.url, two := Table()),
        http.server.HTTPServer(("127.0.0.1", 0), Handler) as server,
    ):
        (serving := threading.Thread(target=server.handle_request)).start()
        urllib.request.urlopen(f"http://127.0.0.1:{server.server_port}/colour", b"red", HANG_S).close()
        serving.join()
        wait_until(lambda: two.read("/colour") == "red")


def test_a_lock_that_is_renewed_while_there_is_a_leader(raftkv_node) -> None:
    with (
        process(raftkv_node.url, one := Holders(10)) as replica,
        process(raftkv_node.url, two := Holders(10)),
    ):
        one.claim("one", 0, sync=True)
        renewing = threading.Thread(target=lambda: replica.connected and one.claim("one", 8, sync=True))
        renewing.start()
        renewing.join()
        two.claim("two", 12, sync=True)
        assert two.names() == ["one"]
        two.claim("two", 18, sync=True)
        wait_until(lambda: one.names() == ["two"])
