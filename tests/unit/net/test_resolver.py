"""Tests for names that resolve slowly or are temporarily unresolvable."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest

from raftkv.net.resolver import Address, Resolver

SHORT_WAIT_S, LONG_WAIT_S = 0.001, 60.0


class NameServer:
    """Resolves names from `known`. While the server is unavailable, `lookup` blocks."""

    def __init__(self, **known: str) -> None:
        self.known = known
        self.lookups: list[str] = []
        self.failing = False
        self.available = threading.Event()
        self.available.set()

    def lookup(self, host: str) -> list[Address]:
        self.lookups.append(host)
        assert self.available.wait(LONG_WAIT_S)
        if self.failing:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if host not in self.known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            Address(hostname=host, host=self.known[host], port=0, family=socket.AF_INET, proto=0, flags=0)
        ]


async def numeric(resolver: Resolver, host: str) -> list[str]:
    return [address["host"] for address in await resolver.resolve(host)]


async def test_concurrent_callers_share_one_lookup() -> None:
    server = NameServer(n1="10.0.0.1")
    server.available.clear()
    resolver = Resolver(server.lookup, wait_seconds_max=LONG_WAIT_S)
    callers = [asyncio.create_task(numeric(resolver, "n1")) for _ in range(20)]
    await asyncio.sleep(0)
    server.available.set()
    assert await asyncio.gather(*callers) == [["10.0.0.1"]] * 20
    assert server.lookups == ["n1"]


async def test_the_last_address_is_used_while_a_name_resolves_slowly() -> None:
    server = NameServer(n1="10.0.0.1")
    resolver = Resolver(server.lookup, wait_seconds_max=LONG_WAIT_S)
    assert await numeric(resolver, "n1") == ["10.0.0.1"]
    server.available.clear()
    resolver._wait_seconds_max = SHORT_WAIT_S
    for _ in range(20):
        assert await numeric(resolver, "n1") == ["10.0.0.1"]
    assert server.lookups == ["n1"] * 2, "the second lookup is still in progress"
    server.known["n1"] = "10.0.0.2"
    server.available.set()
    resolver._wait_seconds_max = LONG_WAIT_S
    assert await numeric(resolver, "n1") == ["10.0.0.2"]


async def test_the_wait_for_an_unresolved_name_is_bounded() -> None:
    server = NameServer(n1="10.0.0.1")
    server.available.clear()
    resolver = Resolver(server.lookup, wait_seconds_max=SHORT_WAIT_S)
    with pytest.raises(socket.gaierror, match="no name server resolved n1 in time"):
        await resolver.resolve("n1")
    server.available.set()


async def test_the_cached_address_survives_a_server_failure_but_not_an_unknown_name() -> None:
    server = NameServer(n1="10.0.0.1")
    resolver = Resolver(server.lookup, wait_seconds_max=LONG_WAIT_S)
    await resolver.resolve("n1")
    del server.known["n1"]
    server.failing = True
    assert await numeric(resolver, "n1") == ["10.0.0.1"]
    server.failing = False
    with pytest.raises(socket.gaierror, match="Name or service not known"):
        await resolver.resolve("n1")


async def test_a_numeric_host_needs_no_lookup() -> None:
    resolver = Resolver(NameServer().lookup)
    assert await numeric(resolver, "127.0.0.1") == ["127.0.0.1"]
    ((address),) = await resolver.resolve("::1", 8401)
    assert (address["host"], address["port"]) == ("::1", 8401)


async def test_a_late_result_serves_the_next_caller() -> None:
    server = NameServer(n1="10.0.0.1")
    server.available.clear()
    resolver = Resolver(server.lookup, wait_seconds_max=0.0)
    with pytest.raises(socket.gaierror):
        await resolver.resolve("n1")
    server.available.set()
    await resolver.learn("n1", LONG_WAIT_S)
    server.available.clear()
    assert await numeric(resolver, "n1") == ["10.0.0.1"]
    server.available.set()


async def test_a_name_is_looked_up_again_after_its_thread_could_not_start(monkeypatch) -> None:
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    resolver = Resolver(NameServer(n1="10.0.0.1").lookup, wait_seconds_max=LONG_WAIT_S)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(socket.gaierror):
            await numeric(resolver, "n1")
    assert await numeric(resolver, "n1") == ["10.0.0.1"]
