"""One team makes one mistake after another on real nodes. The other team has no failed request, and
`raftkv usage` names the culprit each time."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

import aiohttp
import pytest
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.methods import WATCH
from raftkv.client import Client, OverQuota
from tests.campaigns.planned_work.haproxy import haproxy_for
from tests.cluster.advice import STEADY, Operator, operating
from tests.etcd.ledger import is_accepted
from tests.etcd.peers import Caller
from tests.support.waiting import wait_until

LIMIT = 40  # of keys, leases, and watches on a node


@dataclass
class Shared:
    """A cluster, as the teams shop and search reach it. It is always search that misbehaves."""

    operator: Operator
    port: int
    tokens: dict[str, str]

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def client(self, team: str) -> Client:
        return Client(self.url, token=self.tokens[team], timeout_s=60)

    @property
    def as_admin(self) -> tuple[str, ...]:
        return ("--token-file", str(self.operator.cluster.data_dir / "admin-token"), "--timeout", "60s")

    def run(self, *arguments: object) -> str:
        return self.operator.run(*arguments, *self.as_admin)

    async def usage(self, *arguments: str) -> Any:
        return json.loads(await asyncio.to_thread(self.run, "usage", "-o", "json", *arguments))

    async def until_blamed(self, column: str, amount: int | None = None) -> None:
        """Waits until search leads in the column. A single report may leave out a node that is starved."""
        endpoints = ",".join(self.operator.cluster.api_urls())
        command = ["usage", "--only", "clients", "-o", "json", "--endpoints", endpoints, *self.as_admin]

        def is_blamed() -> bool:
            report = CliRunner().invoke(cli, command, catch_exceptions=False)
            clients = json.loads(report.stdout)["clients"] if report.exit_code == 0 else []
            first = max((each for each in clients if each[column]), key=itemgetter(column), default=None)
            return first is not None and first["name"] == "search" and amount in (None, first[column])

        await asyncio.to_thread(wait_until, is_blamed, f"search does not lead in {column}")

    @asynccontextmanager
    async def shop_at_work(self) -> AsyncIterator[None]:
        """The shop sends each request once, so that no retry hides a failure."""
        headers = {"Authorization": f"Bearer {self.tokens['shop']}"}
        async with aiohttp.ClientSession(self.url, headers=headers, raise_for_status=True) as session:

            async def work() -> None:
                for method, body in (("PUT", b"tea"), ("GET", None)):
                    async with session.request(method, "/v1/kv/shop/cart?timeout=60", data=body) as response:
                        await response.read()

            async with repeating(work):
                yield


@asynccontextmanager
async def repeating(work: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Repeats the work during the block, and raises its error."""
    has_ended = False

    async def repeat() -> None:
        while not has_ended:
            await work()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(repeat())
        yield
        has_ended = True


PROXIED = pytest.param(True, marks=[pytest.mark.needs("haproxy"), pytest.mark.soak], id="haproxy")


@pytest.fixture(scope="module", params=[pytest.param(False, id="direct"), PROXIED])
def shared(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shared]:
    directory = tmp_path_factory.mktemp("teams")
    with operating(directory, *STEADY, nodes=3, auth=True) as operator, ExitStack() as stack:
        port = operator.cluster.api_port("n2")
        if request.param:
            port = stack.enter_context(haproxy_for(operator.cluster)).grpc_port  # TCP mode, as in the manual
        with operator.client() as admin:
            tokens = {
                team: admin.create_token(team, [("read", f"{team}/"), ("write", f"{team}/")])["token"]
                for team in ("shop", "search")
            }
        shared = Shared(operator, port, tokens)
        shared.run("quota", "set", "search/", "--keys", LIMIT)
        shared.run("quota", "set", "--token", "search", "--leases", LIMIT, "--watches", LIMIT)
        for name in operator.cluster.names:  # Each node enforces the quota of watches once it has applied it.
            with operator.client(name) as admin:
                admin.revision()
        yield shared


async def accepted(attempt: Callable[[int], Awaitable[object]]) -> int:
    """Races twice as many attempts as the quota permits, and returns how many have succeeded."""
    outcomes = await asyncio.gather(*map(attempt, range(2 * LIMIT)), return_exceptions=True)
    errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    assert {type(error) for error in errors} == {OverQuota}
    return len(outcomes) - len(errors)


@pytest.mark.advice("over_quota")
async def test_a_runaway_writer(shared: Shared) -> None:
    async with shared.shop_at_work(), shared.client("search") as search:
        assert await accepted(lambda number: search.put(f"search/log/{number}", bytes(100))) == LIMIT
        largest, *_ = (await shared.usage("--only", "prefixes", "--by", "keys"))["folders"]
        assert (largest["prefix"], largest["keys"]) == ("search/", LIMIT)
        await search.delete_prefix("search/log/")
        await search.put("search/log/0", b"")
        await search.delete("search/log/0")


async def test_a_leak_of_leases(shared: Shared) -> None:
    async with shared.shop_at_work(), shared.client("search") as search:
        assert await accepted(lambda _: search.grant_lease(600)) == LIMIT
        await shared.until_blamed("leases", LIMIT)


async def test_a_leak_of_watches(shared: Shared) -> None:
    headers = {"Authorization": f"Bearer {shared.tokens['search']}"}
    async with shared.shop_at_work(), AsyncExitStack() as stack:
        session = await stack.enter_async_context(aiohttp.ClientSession(shared.url, headers=headers))
        for _ in range(5):
            response = await stack.enter_async_context(session.get("/v1/watch?prefix=search/"))
            assert response.status == 200
        caller = Caller(shared.port, shared.tokens["search"])
        stack.push_async_callback(caller.close)
        stream = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
        watches = sum([await is_accepted(stream, b"search/%d" % number) for number in range(2 * LIMIT)])
        assert LIMIT - 5 <= watches <= LIMIT
        await shared.until_blamed("watches", watches + 5)


async def test_large_lists_in_a_loop(shared: Shared) -> None:
    async with shared.shop_at_work(), shared.client("search") as search:
        for number in range(8):
            await search.put(f"search/index/{number}", bytes(range(256)) * 4_000)

        async def read_all() -> None:
            assert len([item async for item in search.list("search/index/")]) == 8

        async with repeating(read_all):
            await shared.until_blamed("busy")
        await search.delete_prefix("search/index/")
