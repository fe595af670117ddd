"""A node and a real etcd get the same random requests, and must return the same responses and error messages.

Cluster-specific fields (ids, terms) and timing-dependent results are not compared.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
from google.protobuf.json_format import ParseDict
from google.protobuf.message import Message

from raftkv.access import secret
from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.errors import NO_USER
from raftkv.api.etcd.methods import WATCH
from raftkv.api.etcd.services.watch import ALL_WATCHES
from raftkv.config.limits import Limits
from tests.contract.conftest import start_node
from tests.etcd.comparison import (
    ENDS,
    KEYS,
    PATHS,
    Requests,
    comparable,
    line,
    normalized,
)
from tests.etcd.peers import ETCD, Caller, real_etcd
from tests.etcd.programs import newest

pytestmark = pytest.mark.needs("etcd")

ROUNDS = 40
WATCH_ROUNDS = 10
REQUESTS = 60
ACCESS_REQUESTS = 2000
ENDS_SESSIONS = (
    etcd.AuthEnableResponse,
    etcd.AuthDisableResponse,
    etcd.AuthUserAddResponse,
    etcd.AuthUserDeleteResponse,
    etcd.AuthUserChangePasswordResponse,
)


@pytest.fixture(params=["installed", pytest.param("newest", marks=pytest.mark.soak)])
async def both(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[tuple[Caller, Caller]]:
    """Provides raftkv and etcd, in that order."""
    program = ETCD if request.param == "installed" else await asyncio.to_thread(newest, "etcd")
    node = await start_node(Limits(), other=etcd_api())
    async with real_etcd(tmp_path, program) as port:
        callers = Caller(node.api.port), Caller(port)
        yield callers
        for caller in callers:
            await caller.close()
    await node.api.close()


async def test_a_node_responds_as_etcd_does(both: tuple[Caller, Caller]) -> None:
    ours, theirs = both
    for seed in range(ROUNDS):
        requests = Requests(Random(seed))
        for number in range(REQUESTS):
            path, request, response_type = requests.draw()
            actual, expected = [await client.call(path, request, response_type) for client in (ours, theirs)]
            if comparable(request, actual) != comparable(request, expected):
                pytest.fail(
                    f"seed {seed}, request {number}: {path} {line(request)}\n"
                    f"ours:   {normalized(actual)}\ntheirs: {normalized(expected)}"
                )
            if isinstance(expected, Message):
                requests.learn(request, expected)


@pytest.mark.parametrize("both", [pytest.param("newest", marks=pytest.mark.soak)], indirect=True)
async def test_users_and_permissions_behave_as_in_etcd(
    both: tuple[Caller, Caller], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Random callers manage users and roles, switch authentication on and off, and use keys."""
    monkeypatch.setattr(secret, "COST", secret.RANDOM_SECRET_COST)
    monkeypatch.setattr(secret, "BCRYPT_COST", 4)
    random = Random(0)
    keys, access = Requests(random), AccessRequests(random)
    passwords: dict[str, str] = {}
    tokens: dict[tuple[Caller, str | None], str | None] = {}
    granted: set[tuple[str, bytes, bytes]] = set()
    outcomes: Counter[str] = Counter()

    async def compare(path: str, request: Any, kind: type[Message], caller_name: str | None) -> Any:
        for client in both:
            if caller_name is not None and (client, caller_name) not in tokens:
                client.use(None)
                signed_in = await client.auth(
                    "Authenticate", name=caller_name, password=passwords.get(caller_name, "")
                )
                tokens[client, caller_name] = getattr(signed_in, "token", None)
            client.use(tokens.get((client, caller_name)))
        ours, theirs = [await client.call(path, request, kind) for client in both]
        assert normalized(ours) == normalized(theirs), f"as {caller_name}: {path} {line(request)}"
        outcomes[theirs[1] if isinstance(theirs, tuple) else "ok"] += 1
        return theirs

    for _ in range(ACCESS_REQUESTS):
        if random.random() < 0.5:
            request, caller_name = access.draw(), "root" if random.random() < 0.85 else access.caller()
        else:
            request, caller_name = (
                random.choice((keys.range, keys.put, keys.delete, keys.txn))(),
                access.caller(),
            )
            if not is_plain(request):
                continue
        kind = getattr(etcd, type(request).__name__.replace("Request", "Response"))
        if isinstance(request, etcd.AuthRoleGrantPermissionRequest):
            # If a role has two ranges with one start, etcd may add to a permission instead of replacing it.
            role, key, end = request.name, request.perm.key, request.perm.range_end
            if (role, key, end) in granted and any(
                permission[:2] == (role, key) and permission[2] != end for permission in granted
            ):
                continue
            granted.add((role, key, end))
        response = await compare(PATHS[type(request)][0], request, kind, caller_name)
        if isinstance(response, etcd.AuthUserAddResponse | etcd.AuthUserChangePasswordResponse):
            passwords[request.name] = request.password
        if isinstance(response, ENDS_SESSIONS):
            tokens.clear()
    assert min(outcomes[outcome] for outcome in ("ok", "etcdserver: permission denied", NO_USER)) >= 10, (
        outcomes
    )


def is_plain(request: Any) -> bool:
    """Returns whether a missing permission is the request's only error. With two, we may report the other."""
    if isinstance(request, etcd.TxnRequest):
        steps = [*request.success, *request.failure]
        kinds = [step.WhichOneof("request") for step in steps]
        parts = [getattr(step, kind) for step, kind in zip(steps, kinds, strict=True) if kind]
        writes = sum(kind != "request_range" for kind in kinds)
        uses_keys = bool(steps or request.compare)  # etcd lets anyone send an empty transaction
        return uses_keys and all(kinds) and writes <= 1 and all(map(is_plain, (*request.compare, *parts)))
    end = getattr(request, "range_end", b"")
    odd = any(getattr(request, name, 0) for name in ("revision", "lease", "ignore_value", "ignore_lease"))
    return bool(request.key) and (end in (b"", b"\0") or end > request.key) and not odd


class AccessRequests:
    """Draws requests of the Auth service. Some roles have the names of raftkv's built-in ones."""

    USERS = ("root", "alice", "bö b")
    ROLES = ("root", "admin", "read", "Team A")

    def __init__(self, random: Random) -> None:
        self._random = random

    def caller(self) -> str | None:
        return self._random.choice((None, *self.USERS, *self.USERS[1:]))

    def draw(self) -> Message:
        random = self._random
        user, role = (
            random.choice(names) if random.random() < 0.97 else "" for names in (self.USERS, self.ROLES)
        )
        held = role if role != "root" or random.random() < 0.1 else "read"
        key, end = random.choice((*KEYS, b"")), random.choice(ENDS)
        password = random.choice(("one", "twö"))
        options = etcd.UserAddOptions(no_password=user != "root" and random.random() < 0.2)
        permission = etcd.Permission(permType=random.randrange(3), key=key, range_end=end)
        weighted = (
            (3, etcd.AuthEnableRequest()),
            (0.3, etcd.AuthDisableRequest()),
            (1, etcd.AuthStatusRequest()),
            (1, etcd.AuthenticateRequest(name=user, password=password)),
            (3, etcd.AuthUserAddRequest(name=user, password=password, options=options)),
            (1, etcd.AuthUserGetRequest(name=user)),
            (0.5, etcd.AuthUserListRequest()),
            (0.5, etcd.AuthUserDeleteRequest(name=user)),
            (0.5, etcd.AuthUserChangePasswordRequest(name=user, password=password)),
            (4, etcd.AuthUserGrantRoleRequest(user=user, role=role if user == "root" else held)),
            (2, etcd.AuthUserRevokeRoleRequest(name=user, role=role)),
            (2, etcd.AuthRoleAddRequest(name=role)),
            (2, etcd.AuthRoleGetRequest(role=role)),
            (0.5, etcd.AuthRoleListRequest()),
            (0.7, etcd.AuthRoleDeleteRequest(role=role)),
            (4, etcd.AuthRoleGrantPermissionRequest(name=role, perm=permission)),
            (0.1, etcd.AuthRoleGrantPermissionRequest(name=role)),
            (4, etcd.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)),
        )
        return random.choices([choice for _, choice in weighted], [weight for weight, _ in weighted])[0]


async def test_watches_see_the_same_events(both: tuple[Caller, Caller]) -> None:
    """Each round has a stream of several watches, some from the past."""
    start = 1
    for seed in range(WATCH_ROUNDS):
        requests = Requests(Random(seed), watched=True)
        requests.revision = start
        watch_requests = [
            etcd.WatchRequest(create_request=requests.watch(start, number + 1)) for number in range(5)
        ]
        streams = [client.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse) for client in both]
        seen = [await create_watches(stream, watch_requests) for stream in streams]
        for _ in range(REQUESTS):
            path, request, response_type = requests.draw()
            if isinstance(request, etcd.CompactionRequest):
                continue  # etcd serves a watch from the past on a timer, and a compaction would race with it.
            for client in both:
                response = await client.call(path, request, response_type)
            if isinstance(response, Message):
                requests.learn(request, response)
        for client in both:
            last_request = etcd.PutRequest(key=b"last")
            start = (
                await client.call("/etcdserverpb.KV/Put", last_request, etcd.PutResponse)
            ).header.revision
        for stream, events in zip(streams, seen, strict=True):
            await caught_up(stream, events, start, expected=seen[0])
            stream.cancel()
        for request in watch_requests:
            ours, theirs = (events[request.create_request.watch_id] for events in seen)
            assert ours == theirs, f"seed {seed}: {line(request)}"


async def create_watches(stream: Any, message: list[Any]) -> dict[int, list[str]]:
    """Creates the watches, and returns the events that each has received once all exist."""
    seen: dict[int, list[str]] = {}
    for request in message:
        await stream.write(request)
    while len(seen) < len(message):
        response = await stream.read()
        assert not response.canceled, response
        if response.created:
            seen[response.watch_id] = []
        record_events(response, seen)
    return seen


async def caught_up(
    stream: Any, seen: dict[int, list[str]], revision: int, *, expected: dict[int, list[str]]
) -> None:
    """Waits until all watches have reached the revision.

    etcd responds to a progress request only then, so the request is repeated. etcd 3.4 may respond while a
    watch from a past revision still lags, so this also waits, up to a deadline, for as many events as
    `expected` has.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + 60

    def lacks_events() -> bool:
        return loop.time() < deadline and any(len(seen[id]) < len(expected[id]) for id in seen)

    reading = asyncio.ensure_future(stream.read())
    response = etcd.WatchResponse()
    while response.watch_id != ALL_WATCHES or response.header.revision < revision or lacks_events():
        await stream.write(etcd.WatchRequest(progress_request=etcd.WatchProgressRequest()))
        while (await asyncio.wait({reading}, timeout=0.1))[0]:
            response = reading.result()
            reading = asyncio.ensure_future(stream.read())
            record_events(response, seen)
            if response.watch_id == ALL_WATCHES:
                break
    reading.cancel()


def record_events(response: Any, seen: dict[int, list[str]]) -> None:
    for event in response.events:
        seen[response.watch_id].append(line(event))


async def test_watch_streams_respond_as_in_etcd(both: tuple[Caller, Caller]) -> None:
    """A final watch on each stream shows that all earlier requests were handled."""
    for seed in range(ROUNDS):
        requests = Requests(Random(seed))
        watch_requests = [requests.watch_or_cancel() for _ in range(20)]
        watch_requests.append(etcd.WatchRequest(create_request=etcd.WatchCreateRequest(watch_id=99)))
        transcripts = []
        for client in both:
            stream = client.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
            for request in watch_requests:
                await stream.write(request)
            responses = [await stream.read()]
            while responses[-1].watch_id != 99:
                responses.append(await stream.read())
            stream.cancel()
            transcripts.append(list(map(normalized, responses)))
        ours, theirs = transcripts
        assert ours == theirs, f"seed {seed}: {list(map(line, watch_requests))}"


async def test_the_gateway_writes_json_as_etcd_does(both: tuple[Caller, Caller]) -> None:
    for seed in range(ROUNDS, ROUNDS + 5):
        requests = Requests(Random(seed))
        for _ in range(REQUESTS):
            _, request, response_type = requests.draw()
            path = PATHS[type(request)][1]
            actual, expected = [await client.call_json(path, request) for client in both]
            if "message" in expected:
                expected.setdefault("error", expected["message"])  # 3.6 and newer send only one
            if actual != expected:
                pytest.fail(f"seed {seed}: {path} {line(request)}\nours:   {actual}\ntheirs: {expected}")
            if "error" not in expected:
                requests.learn(request, ParseDict(expected.get("result", expected), response_type()))
