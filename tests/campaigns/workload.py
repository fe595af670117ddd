"""Clients that generate load and record their operations for the checks in `history`.

A write without an idempotency key is retried only after a response that says it was not applied. One with
a key is retried on any node until it gets a response or times out.

Every value that is written is unique, so a compare-and-set by revision (`If-Match`) is one by value too.
"""

from __future__ import annotations

import asyncio
import hashlib
import http.client
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Literal
from urllib.parse import quote, urlsplit

import msgspec

from cluster.local import LocalCluster
from tests.campaigns.history import TOKEN_END, Kind, Outcome, Record, Recorder
from tests.campaigns.plain_http import Address, Connection, NoResponse, NotSent, Response

TXN = "/v1/txn"
SIDES = ("/left", "/right")
Keying = Literal["none", "sequence", "free"]  # no idempotency key; <client>/<n>; a free-form key
REDIRECTS_MAX = 5  # More than one redirect happens only while leadership moves.
PAUSE_SECONDS = (0.02, 0.1)  # between attempts: an election takes several times as long


@dataclass(frozen=True, slots=True)
class LastRead:
    """A client's last read of a key, used for its next compare-and-set. No etag means absent."""

    value: str | None
    etag: str


@dataclass(frozen=True, slots=True)
class Request:
    method: str
    target: str
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Reply:
    """The outcome of one attempt. `final` means that a retry would add no information."""

    outcome: Outcome
    final: bool = False
    response: Response | None = None
    redirect: str = ""
    detail: str = ""


class Client:
    """A client that runs one operation at a time and records it.

    `endpoints` are the addresses at which it reaches the nodes, possibly through a proxy. `advertised` maps
    the address in a redirect to a node. Requests first go to one of `entries` (default: any node).
    """

    def __init__(
        self,
        name: str,
        endpoints: Mapping[str, Address],
        recorder: Recorder,
        random: Random,
        *,
        advertised: Mapping[Address, str] | None = None,
        entries: Sequence[str] | None = None,
        attempt_timeout_s: float = 2.0,
        deadline_s: float = 15.0,
    ) -> None:
        self.name = name
        self.last_read: dict[str, LastRead] = {}
        self._recorder = recorder
        self._random = random
        self._entries = list(endpoints if entries is None else entries)
        self._advertised = dict(advertised or {address: node for node, address in endpoints.items()})
        self._connections = {node: Connection(address) for node, address in endpoints.items()}
        self._attempt_timeout_s = attempt_timeout_s
        self._deadline_s = deadline_s
        self._numbers = itertools.count(1)
        self._tokens = itertools.count(1)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def token(self) -> str:
        """Returns a unique value."""
        return f"{self.name}.{next(self._tokens)}{TOKEN_END}"

    # --- operations ---------------------------------------------------------------------------------

    async def get(self, key: str, *, node: str | None = None) -> Record:
        """Retries a linearizable read until the deadline, at `node` or else at any node."""
        return await self._read(
            key,
            _target(key),
            node,
            lambda response: response.body.decode() if response.status == 200 else None,
        )

    async def read(self, key: str, *, node: str | None = None) -> Record:
        """Reads the key in the way that its model requires."""
        return await (self.get_pair if key.startswith("pair/") else self.get)(key, node=node)

    async def put(self, key: str, value: str, *, keying: Keying = "sequence", route: str = "") -> Record:
        return await self._write("put", key, "PUT", "", keying, route, value=value)

    async def delete(self, key: str, *, keying: Keying = "sequence", route: str = "") -> Record:
        return await self._write("delete", key, "DELETE", "", keying, route)

    async def append(self, key: str, value: str, *, keying: Keying = "sequence", route: str = "") -> Record:
        return await self._write("append", key, "POST", "?op=append", keying, route, value=value)

    async def increment(self, key: str, by: int, *, keying: Keying = "sequence", route: str = "") -> Record:
        return await self._write("incr", key, "POST", f"?op=incr&by={by}", keying, route, by=by)

    async def compare_and_set(
        self, key: str, value: str, *, keying: Keying = "sequence", route: str = ""
    ) -> Record:
        """Compares against this client's last read of the key."""
        last_read = self.last_read[key]
        condition = {"If-Match": last_read.etag} if last_read.value is not None else {"If-None-Match": "*"}
        return await self._write(
            "cas", key, "PUT", "", keying, route, value=value, expected=last_read.value, headers=condition
        )

    async def put_pair(self, key: str, value: str, *, keying: Keying = "sequence", route: str = "") -> Record:
        """Writes the value to two keys in one transaction."""
        puts = [{"put": {"key": key + side, "value": value}} for side in SIDES]
        body = msgspec.json.encode({"compare": [], "success": puts, "failure": []})
        return await self._write("put", key, "POST", "", keying, route, value=value, target=TXN, body=body)

    async def get_pair(self, key: str, *, node: str | None = None) -> Record:
        """Reads both keys in one list. If they differ, the result is a value that was never written."""
        return await self._read(key, f"/v1/kv?prefix={quote(key, safe='')}/", node, _pair)

    # --- helpers ------------------------------------------------------------------------------------

    async def _read(
        self, key: str, target: str, node: str | None, value_of: Callable[[Response], str | None]
    ) -> Record:
        number = self._recorder.begin(self.name, key, "get")
        nodes: list[str] = []
        reply = await self._send_with_retries(Request("GET", target), nodes, node, repeatable=True)
        if reply.outcome != "ok" or reply.response is None:
            return self._recorder.end(number, "not_applied", nodes=nodes, detail=reply.detail)
        value = value_of(reply.response)
        self.last_read[key] = LastRead(value, reply.response.headers.get("etag", ""))
        revision = reply.response.headers.get("raftkv-revision")
        return self._recorder.end(
            number, "ok", result=value, store_revision=int(revision) if revision else None, nodes=nodes
        )

    async def _write(
        self,
        kind: Kind,
        key: str,
        method: str,
        query: str,
        keying: Keying,
        route: str,
        *,
        value: str | None = None,
        expected: str | None = None,
        by: int = 0,
        headers: Mapping[str, str] | None = None,
        target: str = "",
        body: bytes | None = None,
    ) -> Record:
        idempotency_key = self._idempotency_key(keying)
        sent = dict(headers or {})
        if idempotency_key is not None:
            sent["Idempotency-Key"] = idempotency_key
        if route:
            sent["Raftkv-Route"] = route
        number = self._recorder.begin(
            self.name, key, kind, value=value, expected=expected, by=by, idempotency_key=idempotency_key
        )
        nodes: list[str] = []
        body = (value or "").encode() if body is None else body
        request = Request(method, target or _target(key) + query, body, sent)
        reply = await self._send_with_retries(request, nodes, None, repeatable=idempotency_key is not None)
        if reply.outcome != "ok" or reply.response is None:
            return self._recorder.end(number, reply.outcome, nodes=nodes, detail=reply.detail)
        result, revision = _result(kind, reply.response)
        if target:  # a transaction's response does not say whether its puts created keys
            result = None
        return self._recorder.end(number, "ok", result=result, revision=revision, nodes=nodes)

    def _idempotency_key(self, keying: Keying) -> str | None:
        if keying == "none":
            return None
        number = next(self._numbers)
        return f"{self.name}/{number}" if keying == "sequence" else f"{self.name} no. {number}"

    async def _send_with_retries(
        self, request: Request, nodes: list[str], node: str | None, *, repeatable: bool
    ) -> Reply:
        """Retries until an attempt is final or the deadline passes. Appends each node tried to `nodes`."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._deadline_s
        may_have_happened = False
        target = node or self._random.choice(self._entries)
        redirects = 0
        while True:
            nodes.append(target)
            reply = await self._attempt(target, request)
            may_have_happened = may_have_happened or reply.outcome == "unknown"
            if reply.final:
                return reply
            if reply.redirect and redirects < REDIRECTS_MAX and node is None:
                redirects += 1
                target = reply.redirect
                continue
            if clock() >= deadline or (may_have_happened and not repeatable):
                return Reply("unknown" if may_have_happened else "not_applied", detail=reply.detail)
            await asyncio.sleep(self._random.uniform(*PAUSE_SECONDS))
            target = node or self._random.choice(self._entries)
            redirects = 0

    async def _attempt(self, node: str, request: Request) -> Reply:
        try:
            response = await self._connections[node].request(
                request.method,
                request.target,
                request.headers,
                request.body,
                timeout_s=self._attempt_timeout_s,
            )
        except NotSent as error:
            return Reply("not_applied", detail=str(error))
        except NoResponse as error:
            return Reply("unknown", detail=str(error))
        return self._reply(response)

    def _reply(self, response: Response) -> Reply:
        if response.status in (200, 201, 304, 404, 412) and _is_key_rejection(response):
            return Reply("ok", final=True, response=response)
        if response.status == 307:
            parts = urlsplit(response.headers["location"])
            return Reply("not_applied", redirect=self._advertised[parts.hostname or "", parts.port or 80])
        problem = _document(response)
        outcome: Outcome = "not_applied" if problem.get("outcome") == "not_applied" else "unknown"
        detail = f"{response.status} {problem.get('code')}: {problem.get('detail')}"
        return Reply(outcome, final=False, response=response, detail=detail)


def _is_key_rejection(response: Response) -> bool:
    """Returns whether a rejection is about the key: it is missing or has another revision."""
    if response.status in (404, 412):
        return _document(response).get("code") in ("key_not_found", "precondition_failed")
    return True


def _document(response: Response) -> dict[str, object]:
    try:
        document = msgspec.json.decode(response.body)
    except msgspec.DecodeError:
        return {}
    return document if isinstance(document, dict) else {}


def _result(kind: Kind, response: Response) -> tuple[int | bool | None, int | None]:
    """Returns the operation's result in the model's terms, and the revision of its write, if any."""
    if response.status == 412:
        return False, None
    body = _document(response)
    revision = body.get("revision")
    assert isinstance(revision, int), f"a write's response has no revision: {response}"
    match kind:
        case "put":
            return response.status == 201, revision
        case "cas":
            return True, revision
        case "delete":
            deleted = body["deleted"] == 1
            return deleted, revision if deleted else None
        case "append":
            return _integer(body["length"]), revision
        case "incr":
            return _integer(body["value"]), revision
    raise ValueError(f"{kind} is not a write")


def _pair(response: Response) -> str | None:
    items = _document(response)["items"]
    assert isinstance(items, list)
    values = {item["value"] for item in items}
    if len(items) == 0:
        return None
    return str(items[0]["value"]) if len(items) == 2 and len(values) == 1 else f"torn: {items}"


def _integer(value: object) -> int:
    assert isinstance(value, int)
    return value


def _target(key: str) -> str:
    return "/v1/kv/" + quote(key)


# --- load ----------------------------------------------------------------------------------------------

SLOTS = 4  # keys of each model in use at a time; few, so that clients contend
OPERATIONS_PER_KEY = 400  # Keys are rotated, because unknown outcomes slow down the search on a key.
THINK_SECONDS = 0.02  # maximum pause between a client's operations, to leave CPU for the nodes
MODELS = ("register", "append", "counter", "pair")


class Keys:
    """The keys in use, shared by the clients of a load."""

    def __init__(
        self, random: Random, *, slots: int = SLOTS, operations_per_key: int = OPERATIONS_PER_KEY
    ) -> None:
        self._random = random
        self._slots = slots
        self._operations_per_key = operations_per_key
        self._uses: dict[str, int] = {}
        self._generation = {(model, slot): 0 for model in MODELS for slot in range(slots)}

    def pick(self) -> tuple[str, str]:
        """Returns a random (model, key) pair."""
        model = self._random.choice(MODELS)
        slot = self._random.randrange(self._slots)
        key = self._key(model, slot)
        if self._uses.get(key, 0) >= self._operations_per_key:
            self._generation[model, slot] += 1
            key = self._key(model, slot)
        self._uses[key] = self._uses.get(key, 0) + 1
        return model, key

    def used(self) -> list[str]:
        return sorted(self._uses)

    def _key(self, model: str, slot: int) -> str:
        return f"{model}/{slot}-{self._generation[model, slot]}"


class Load:
    """Runs `clients` concurrently until `stop` is set. Each write uses one of the `keyings`."""

    def __init__(
        self,
        clients: Sequence[Client],
        random: Random,
        keys: Keys | None = None,
        *,
        keyings: Sequence[Keying] = ("none", "none", "sequence", "free"),
    ) -> None:
        self.clients = tuple(clients)
        self.keys = keys or Keys(random)
        self._keyings = tuple(keyings)
        self._random = random

    async def run(self, stop: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            for client in self.clients:
                group.create_task(self._work(client, stop))

    async def _work(self, client: Client, stop: asyncio.Event) -> None:
        while not stop.is_set():
            await self._operate(client)
            await asyncio.sleep(self._random.uniform(0, THINK_SECONDS))

    async def _operate(self, client: Client) -> None:
        model, key = self.keys.pick()
        keying = self._random.choice(self._keyings)
        route = self._random.choice(("", "", "redirect"))
        roll = self._random.random()
        if model == "pair":
            if roll < 0.5:
                await client.get_pair(key)
            else:
                await client.put_pair(key, client.token(), keying=keying, route=route)
        elif roll < 0.4:
            await client.get(key)
        elif model == "append":
            await client.append(key, client.token(), keying=keying, route=route)
        elif model == "counter":
            await client.increment(key, self._random.choice((1, 2, 5)), keying=keying, route=route)
        elif roll < 0.65:
            await client.put(key, client.token(), keying=keying, route=route)
        elif roll < 0.95:
            if key not in client.last_read or self._random.random() < 0.5:
                await client.get(key)
            if key in client.last_read:
                await client.compare_and_set(key, client.token(), keying=keying, route=route)
        else:
            await client.delete(key, keying=keying, route=route)


def endpoints(cluster: LocalCluster) -> dict[str, Address]:
    addresses = {}
    for name in cluster.names:
        parts = urlsplit(cluster.api_url(name))
        assert parts.hostname is not None
        assert parts.port is not None
        addresses[name] = (parts.hostname, parts.port)
    return addresses


def export(api_url: str, timeout_s: float = 60.0) -> tuple[int, int, str]:
    """Returns (items, revision, sha256 of the lines) of a full export. Raises ValueError if truncated."""
    parts = urlsplit(api_url)
    assert parts.hostname is not None
    connection = http.client.HTTPConnection(parts.hostname, parts.port, timeout=timeout_s)
    try:
        connection.request("GET", "/v1/export")
        response = connection.getresponse()
        digest = hashlib.sha256()
        line, count = b"", 0
        for following in response:
            if line:
                digest.update(line)
                count += 1
            line = following
    finally:
        connection.close()
    last = msgspec.json.decode(line) if line else {}
    if response.status != 200 or not last.get("_end") or last.get("count") != count:
        raise ValueError(f"{api_url}/v1/export: status {response.status}, {count} items, then {line!r}")
    return count, last["revision"], digest.hexdigest()
