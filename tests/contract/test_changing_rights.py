"""After a wait, a request is checked against its token's current rights, and goes on if they allow it."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from functools import partial

import pytest

from raftkv.access.guard import Guard
from raftkv.api.pipeline.reader import Reader
from raftkv.api.pipeline.scheduler import Scheduler
from raftkv.config.limits import Limits
from raftkv.errors import Forbidden
from raftkv.kv.leases import LeaseTable
from raftkv.kv.operations import Command, GrantLease, LeasedPut, Put, SetRole, users
from raftkv.kv.tokens import Grant, Permission, Role
from raftkv.net.tls.credentials import Security
from raftkv.service import locks
from raftkv.service.resources import Reading
from tests.contract.conftest import Node, start_node
from tests.contract.plain import Http, request
from tests.contract.tokens import install_token, make_token
from tests.support.waiting import until

OWN = (Grant("read", b"a/"), Grant("write", b"a/"))
SHARED = Grant("read", b"shared/")
# The role begins with OWN and SHARED. These are its new grants, and whether they still permit `a/`.
CHANGES = pytest.mark.parametrize(
    ("grants", "goes_on"),
    [((*OWN, SHARED, Grant("read", b"b/")), True), (OWN, True), ((SHARED,), False)],
    ids=["wider", "narrower elsewhere", "taken away"],
)


@dataclass
class Team:
    """A node, and clients with the role `team` and with every right."""

    node: Node
    http: Http
    admin: Http

    def run(self, command: Command) -> None:
        machine = self.node.service.machine
        assert not machine.apply(machine.applied_index + 1, 0, command).result.failed

    def set_role(self, *grants: Grant) -> None:
        self.run(SetRole(Role("team", grants)))

    @property
    def waiters(self) -> int:
        return sum(usage.waiters for usage in self.node.api.accounting.usage().values())

    async def until_waiting(self) -> None:
        await until(lambda: self.waiters)


@pytest.fixture
async def team() -> AsyncIterator[Team]:
    node = await start_node(Limits(), security=Security(auth="tokens"))
    node.service.machine.tokens.set_role(Role("team", (*OWN, SHARED)))
    tokens = (install_token(make_token((role, b"")), node) for role in ("team", "admin"))
    yield Team(node, *(replace(node.http, headers=tuple(token.headers.items())) for token in tokens))
    await node.close()


@CHANGES
async def test_a_long_poll(team: Team, grants: tuple[Grant, ...], goes_on: bool) -> None:
    after = team.node.service.machine.revision
    poll = asyncio.create_task(team.http("GET", f"/v1/kv/a/k?after={after}&timeout=50s"))
    await team.until_waiting()
    team.set_role(*grants)
    await team.admin("PUT", "/v1/kv/a/k", b"new")
    assert (await poll).status == (200 if goes_on else 403)


WAITS = pytest.mark.parametrize("query", ["after={}", "min_revision={}", "consistency=stale&min_revision={}"])


def waiting_target(team: Team, query: str) -> str:
    """Returns a read of `a/k` that waits for a change, or for two more revisions."""
    revision = team.node.service.machine.revision + (2 if "min_revision" in query else 0)
    return f"/v1/kv/a/k?{query.format(revision)}&timeout=50s"


@WAITS
async def test_a_wait_ends_when_its_rights_do(team: Team, query: str, monkeypatch) -> None:
    monkeypatch.setattr(locks, "RECHECK_S", 0.001)
    read = asyncio.create_task(team.http("GET", waiting_target(team, query)))
    await team.until_waiting()
    team.set_role(SHARED)
    assert (await read).status == 403
    assert not team.waiters


@WAITS
async def test_a_wait_outlasts_a_check_of_other_rights(team: Team, query: str, monkeypatch) -> None:
    monkeypatch.setattr(locks, "RECHECK_S", 0.001)
    read = asyncio.create_task(team.http("GET", waiting_target(team, query)))
    await team.until_waiting()
    team.set_role(*OWN)
    checks, check_time = [], Guard.check_time
    monkeypatch.setattr(Guard, "check_time", lambda *arguments: checks.append(check_time(*arguments)))
    await until(lambda: len(checks) > 1)
    for _ in range(2):
        await team.admin("PUT", "/v1/kv/a/k", b"new")
    assert (await read).status == 200


@WAITS
async def test_a_wait_ends_when_its_connection_is_evicted(team: Team, query: str, monkeypatch) -> None:
    monkeypatch.setattr(locks, "RECHECK_S", 0.001)
    async with team.http.connect() as connection:
        connection.send(request("GET", waiting_target(team, query), team.http.headers))
        await team.until_waiting()
        (slot,) = team.node.api.accounting.slots.allocations()
        assert slot.holder.evict()
        await until(lambda: not team.waiters)


@CHANGES
async def test_a_lock_waiter(team: Team, grants: tuple[Grant, ...], goes_on: bool) -> None:
    held = (await team.admin("POST", "/v1/locks/a%2Fjob", b"{}")).json
    key = {"Idempotency-Key": "k"}  # After other errors, such a request keeps its place.
    waiter = asyncio.create_task(team.http("POST", "/v1/locks/a%2Fjob", b'{"wait": "50s"}', key))
    await until(lambda: team.node.service.watches.count)
    team.set_role(*grants)
    await team.admin("DELETE", f"/v1/leases/{held['lease']}")
    assert (await waiter).status == (200 if goes_on else 403)
    assert team.node.service.machine.keys == int(goes_on)


@CHANGES
@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("GET", "/v1/kv/a/k", None),
        ("GET", "/v1/kv?prefix=a/", None),
        ("GET", "/v1/export?prefix=a/", None),
        ("POST", "/v1/txn", b'{"success": [{"get": {"key": "a/k"}}]}'),
        ("POST", "/v1/batch", b'{"op": "get", "key": "a/k"}\n'),
    ],
)
async def test_a_read_at_its_barrier(team: Team, grants, goes_on, method, target, body) -> None:
    team.run(Put(b"a/k", b"classified"))

    async def change_role_meanwhile() -> None:
        team.set_role(*grants)

    team.node.consensus._confirm_leadership = change_role_meanwhile
    reply = await team.http(method, target, body)
    assert (b"classified" in reply.body, b'"forbidden"' in reply.body) == (goes_on, not goes_on)


def change_role_in_turn(team: Team, grants: tuple[Grant, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes every write over a range wait for a turn, and changes the role during each such wait."""

    async def take(*_: object, **__: object) -> None:
        team.set_role(*grants)

    monkeypatch.setattr("raftkv.api.pipeline.time_slices.RANGE_KEYS_LONG", 0)
    monkeypatch.setattr(Scheduler, "take", take)


@pytest.mark.interpreted
@CHANGES
@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("DELETE", "/v1/kv?prefix=a/", None),
        ("DELETE", "/v1/leases/1", None),
        ("POST", "/v1/txn", b'{"success": [{"delete": {"prefix": "a/"}}]}'),
        ("POST", "/v1/txn?lock=a/job&token={token}", b'{"success": [{"delete": {"prefix": "a/k"}}]}'),
    ],
)
async def test_a_write_in_its_turn(team: Team, grants, goes_on, method, target, body, monkeypatch) -> None:
    team.run(GrantLease(60_000, 1))
    team.run(LeasedPut(b"a/k", b"", lease=1))
    team.run(LeasedPut(b"a/job/1", b"", lease=1))
    machine = team.node.service.machine
    change_role_in_turn(team, grants, monkeypatch)
    reply = await team.http(method, target.format(token=machine.revision), body)
    assert (machine.lookup(b"a/k") is None, b'"forbidden"' in reply.body) == (goes_on, not goes_on)


@CHANGES
async def test_a_write_that_looks_up_a_revision(team: Team, grants: tuple[Grant, ...], goes_on: bool) -> None:
    team.run(Put(b"a/k", b"old"))
    revision = team.node.service.machine.revision

    async def change_role_meanwhile() -> None:
        team.set_role(*grants)

    team.node.consensus._confirm_leadership = change_role_meanwhile
    reply = await team.http("PUT", "/v1/kv/a/k", b"new", {"If-Match": f'"{revision}", "999"'})
    assert reply.status == (200 if goes_on else 403)


@pytest.mark.interpreted
@CHANGES
async def test_a_count_of_usage(team: Team, grants: tuple[Grant, ...], goes_on: bool, monkeypatch) -> None:
    team.run(Put(b"a/k", b""))

    async def take(*_: object, continuation: bool = False) -> None:
        if continuation:
            team.set_role(*grants)

    monkeypatch.setattr(Scheduler, "take", take)
    assert (await team.http("GET", "/v1/usage?prefix=a/")).status == (200 if goes_on else 403)


@CHANGES
async def test_a_watch(team: Team, grants: tuple[Grant, ...], goes_on: bool) -> None:
    watch = asyncio.create_task(team.http("GET", "/v1/watch?prefix=a/"))
    await until(lambda: team.node.service.watches.count)
    team.set_role(*grants)
    await team.admin("PUT", "/v1/kv/a/k", b"classified")
    team.node.service.watches.close()
    body = (await watch).body
    assert (b"classified" in body, b'"forbidden"' in body) == (goes_on, not goes_on)


@CHANGES
async def test_an_import(team: Team, grants: tuple[Grant, ...], goes_on: bool) -> None:
    last_line = b'{"key": "a/2", "value": ""}\n'
    data = request("POST", "/v1/batch", team.http.headers, b'{"key": "a/1", "value": ""}\n' + last_line)
    async with team.http.connect() as connection:
        connection.send(data.removesuffix(last_line))
        await until(lambda: team.node.service.machine.keys)
        team.set_role(*grants)
        connection.send(last_line)
        statuses = [line["status"] for line in (await connection.reply()).lines]
    assert statuses == [201, 201 if goes_on else 403]


async def test_rights_can_be_taken_away_while_the_disk_is_low(team: Team) -> None:
    capacity = team.node.service.capacity
    capacity.disks.free_bytes_min = 100
    capacity.read(Reading(disk_free=9))
    narrower = json.dumps({"grants": [{"role": "read", "prefix": f"a/{n}/"} for n in range(9)]}).encode()
    assert (await team.admin("PUT", "/v1/roles/team", narrower)).status == 200
    assert (await team.admin("PUT", "/v1/roles/new", narrower)).status == 507

    def fits(key: bytes) -> int:
        grant = users.GrantPermission(False, "team", Permission(key, b"", reads=True, writes=False))
        return capacity.fits([grant], team.node.service.machine, 0, 0)

    team.run(users.GrantPermission(False, "team", Permission(b"k", b"", reads=True, writes=True)))
    assert (fits(b"k"), fits(b"another")) == (1, 0)


async def test_a_put_costs_the_same_however_many_keys_its_lease_has(team: Team, monkeypatch) -> None:
    team.set_role(Grant("write", b"a/"), Grant("write", b"services/a/"))
    team.run(GrantLease(60_000, 1))
    for key in (*(b"a/%d" % number for number in range(500)), b"services/a/up"):
        team.run(LeasedPut(key, b"", lease=1))
    first_key, lookups = LeaseTable.first_key, []
    monkeypatch.setattr(LeaseTable, "first_key", lambda *given: lookups.append(given) or first_key(*given))
    puts = [{"put": {"key": f"a/t{number}", "value": "", "lease": "1"}} for number in range(50)]
    transaction = json.dumps({"success": puts}).encode()

    assert (await team.http("POST", "/v1/txn", transaction)).status == 200
    assert len(lookups) == 3  # one for each prefix, and one that finds no more
    team.run(LeasedPut(b"b/between", b"", lease=1))
    assert (await team.http("POST", "/v1/txn", transaction)).status == 403


# Handlers check permissions too, which hides a view's missing check from tests that use only HTTP.
READS = {
    "lookup": ("prefix", lambda view: view.lookup(b"a/k")),
    "fetch": ("prefix", lambda view: view.fetch(b"a/k")),
    "scan": ("prefix", lambda view: view.scan()),
    "blocks": ("prefix", lambda view: view.blocks()),
    "exceeds_page": ("prefix", lambda view: view.exceeds_page(1, 1)),
    "snapshot": ("prefix", lambda view: view.snapshot(is_long=False)),
    "changed": ("prefix", lambda view: view.changed(view._request.service.machine.revision, 0)),
    "watch": ("prefix", lambda view: view.watch().recheck()),
    "export": ("prefix", lambda view: view.export()),
    "locks": ("prefix", lambda view: view.locks()),
    "claims": ("prefix", lambda view: view.claims()),
    "holder": ("prefix", lambda view: view.holder()),
    "next_holders": ("prefix", lambda view: view.next_holders()),
    "claim": ("lock", lambda view: view.claim(1)),
}


@pytest.fixture
async def reader(team, monkeypatch):
    """Yields the reader of a long poll that is waiting."""
    readers, initialize = [], Reader.__init__
    monkeypatch.setattr(Reader, "__init__", lambda self, of: readers.append(self) or initialize(self, of))
    team.run(Put(b"a/k", b"classified"))
    target = f"/v1/kv?prefix=a/&after={team.node.service.machine.revision}&timeout=50s"
    async with team.http.connect() as connection:
        connection.send(request("GET", target, team.http.headers))
        await team.until_waiting()
        yield readers[0]


async def is_permitted(read):
    try:
        if inspect.isawaitable(result := read()):
            await result
    except Forbidden:
        return False
    return True


@pytest.mark.parametrize("taken_away", [False, True])
@pytest.mark.interpreted
async def test_a_view_is_checked_although_another_was_opened_later(team, reader, taken_away):
    views = {name: getattr(reader, kind)(b"a/") for name, (kind, _) in READS.items()}
    reader.prefix(b"shared/")
    team.set_role(*(() if taken_away else OWN), SHARED)
    for name, (_, read) in READS.items():
        assert await is_permitted(partial(read, views[name])) != taken_away, name


@CHANGES
@pytest.mark.parametrize("method", ["fetch", "lookup_at"])
@pytest.mark.interpreted
async def test_a_value_is_withheld_if_access_ends_during_its_read(
    team, reader, method, grants, goes_on, monkeypatch
):
    async def change_role_meanwhile(*_):
        team.set_role(*grants)

    monkeypatch.setattr(type(team.node.service.queries), "lookup", change_role_meanwhile)
    monkeypatch.setattr("raftkv.service.reads.past.record_at", change_role_meanwhile)
    view = reader.key(b"a/k")
    read = partial(view.fetch, b"a/k") if method == "fetch" else partial(view.lookup_at, b"a/k", 1)
    assert await is_permitted(read) == goes_on


@pytest.mark.interpreted
async def test_a_view_has_its_first_key_but_not_its_end(reader):
    view = reader.between(b"a/k", b"a/l")
    assert view.lookup(b"a/k") is not None
    for key in (b"a/j", b"a/l"):
        with pytest.raises(ValueError, match="outside"):
            view.lookup(key)
