"""The model's operations in raftkv's own API."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from typing import Any
from urllib.parse import urlencode, urlsplit

from msgspec.json import decode, encode

from tests.campaigns.plain_http import NotSent
from tests.campaigns.plain_http import Response as HttpResponse
from tests.model.history import Event, Failure, Message, Response, Violation, Watch
from tests.model.protocol import Attempt, Protocol
from tests.model.store import (
    Append,
    Compact,
    Delete,
    Enqueue,
    Fenced,
    Get,
    Grant,
    Increment,
    Item,
    KeepAlive,
    ListChanges,
    Lock,
    Operation,
    Put,
    Range,
    Replace,
    Result,
    Revoke,
    Step,
    Transaction,
    Unlock,
)

# These errors are results: the model says when each is right.
REJECTIONS = {"precondition_failed", "lock_lost", "lock_held", "lease_not_found", "compacted"}
# A valid request may fail with these errors, as long as the reported `outcome` is accurate.
NOT_APPLIED = {"overloaded", "no_leader", "not_leader", "not_ready", "draining", "lease_exists"}
NOT_APPLIED |= {"unauthenticated", "forbidden"}  # Only the client knows whether these are right.
NOT_APPLIED |= {"store_unavailable", "value_lost"}  # Only the simulation knows whether these are right.
NOT_APPLIED |= {"disk_space_low", "memory_low"}  # The checker knows whether a node lacked room.
UNKNOWN = {"result_unavailable", "commit_timeout", "leader_changed", "in_flight", "idempotency_expired"}
REDIRECTS_MAX = 3

Json = dict[str, Any]


class Rest(Protocol):
    asks_for_redirects = False  # instead of having a follower forward its writes

    def supports(self, operation: Operation) -> bool:
        match operation:
            case Get():  # Only a transaction sorts, and it reads the present.
                return is_plain(operation) or not (operation.revision or operation.stale)
            case Lock(ttl_s=ttl_s):
                return ttl_s > 0
        return True

    async def request(self, operation: Operation, attempt: Attempt) -> Response:
        if self._needs_transaction(operation):
            assert isinstance(operation, Step)
            response = await self.request(Transaction(success=(operation,)), attempt)
            (result,) = response.result.get("responses", [response.result])
            return Response(result, response.revision)
        method, path, query, body = self._encode(operation, attempt)
        headers = {}
        if isinstance(operation, Replace):
            revision = operation.revision
            headers = {"If-Match": f'"{revision}"'} if revision else {"If-None-Match": "*"}
        query = {name: value for name, value in query.items() if value}
        raw = await self._send(attempt, method, f"{path}?{urlencode(query)}".rstrip("?"), headers, body)
        return _decode(operation, raw) if raw.status < 300 else rejection(decode(raw.body))

    async def batch(self, writes: Sequence[Put | Append], attempt: Attempt) -> list[Response | Failure]:
        lines = [
            {"op": type(write).__name__.lower(), "key": write.key, "value": write.value} for write in writes
        ]
        body = b"".join(encode(line) + b"\n" for line in lines)
        response = await self._send(
            attempt, "POST", "/v1/batch", {"Content-Type": "application/x-ndjson"}, body
        )
        if response.status != 200:
            raise failure(decode(response.body))
        results = [decode(line) for line in response.body.splitlines()]
        if len(results) != len(writes):
            raise Violation("batch", f"{len(writes)} lines got {len(results)} results: {results[-1:]}")
        return [
            Response(step_result(write, line), line["revision"]) if line["status"] < 300 else failure(line)
            for write, line in zip(writes, results, strict=True)
        ]

    async def gets(
        self, node: str, groups: AsyncIterator[Sequence[str]]
    ) -> AsyncGenerator[Response | Failure, None]:
        """Sends each group of keys as soon as it is known, all in one batch, and yields the outcomes. The
        last one may be the failure of the whole batch."""
        chunks = (
            b"".join(encode({"op": "get", "key": key}) + b"\n" for key in keys) async for keys in groups
        )
        headers = {"Content-Type": "application/x-ndjson"}
        async with aclosing(self._lines(node, "POST", "/v1/batch", headers, chunks)) as lines:
            async for _, line in lines:
                match decode(line):
                    case {"status": 200} as item:
                        yield Response({"items": [_item(item)]})
                    case {"code": "key_not_found"} as problem:
                        yield rejection(problem)
                    case {"code": "request_timeout"} | {"location": _}:  # A held-up body, or a redirect.
                        return
                    case problem:
                        yield failure(problem)

    async def watch(self, node: str, watches: Sequence[Watch]) -> AsyncGenerator[tuple[Watch, Message], None]:
        (watch,) = watches
        query = _range(watch.keys) | ({"initial": "true"} if watch.after is None else {"after": watch.after})
        query |= {"previous": "true"} if watch.previous else {}
        query |= {"types": watch.only} if watch.only else {}
        query |= {"consistency": "stale"} if watch.after and self._rng.random() < 0.5 else {}
        accept = self._rng.choice(("application/x-ndjson", "text/event-stream"))
        items: list[Item] = []
        async with aclosing(
            self._lines(node, "GET", f"/v1/watch?{urlencode(query)}", {"Accept": accept})
        ) as lines:
            async for _, line in lines:
                if not line.startswith((b"{", b"data: ")):
                    continue
                match decode(line.removeprefix(b"data: ")):
                    case {"code": "compacted"}:
                        yield watch, Message("compacted")
                    case {"code": code} as problem:
                        raise failure({"outcome": "not_applied", **problem, "code": code})
                    case {"items": page}:
                        items += map(_item, page)
                    case {"ready": True, "revision": revision}:
                        yield watch, Message("items", revision, items=items)
                    case {"changes": changes, "revision": revision}:
                        events = [_event(revision, change) for change in changes]
                        yield (
                            watch,
                            Message("events", revision, events, expired=changes[0].get("cause") == "expired"),
                        )
                    case {"revision": revision}:
                        yield watch, Message("progress", revision)

    @staticmethod
    def _needs_transaction(operation: Operation) -> bool:
        if isinstance(operation, Delete):
            return not operation.keys.is_key and (operation.previous or not operation.limit)
        return isinstance(operation, Get) and not is_plain(operation)

    def _encode(self, operation: Operation, attempt: Attempt) -> tuple[str, str, Json, bytes]:
        """Returns the method, the path, the query and the body."""
        match operation:
            case Get(keys, limit, _, _, revision, stale):
                query: Json = {"revision": revision, "consistency": stale and "stale"}
                if keys.is_key:
                    return (
                        "GET",
                        f"/v1/kv/{keys.start}",
                        query | self._rng.choice(({}, {"format": "json"})),
                        b"",
                    )
                if keys == Range.prefix(keys.start) and not (limit or revision) and self._rng.random() < 0.2:
                    return "GET", "/v1/export", query | _range(keys), b""
                return "GET", "/v1/kv", query | _range(keys) | {"limit": limit}, b""
            case Put(key, value, lease, previous):
                query = {"lease": lease and f"{lease:x}", "prev": previous and "true"}
                return "PUT", f"/v1/kv/{key}", query, value.encode()
            case Replace(put):
                return self._encode(put, attempt)
            case Fenced(put, lock, token):
                method, path, query, body = self._encode(put, attempt)
                return method, path, query | {"lock": lock, "token": token}, body
            case Append(key, value):
                return "POST", f"/v1/kv/{key}", {"op": "append"}, value.encode()
            case Increment(key, by):
                return "POST", f"/v1/kv/{key}", {"op": "incr", "by": by}, b""
            case Delete(keys, limit, previous):
                if keys.is_key:
                    return "DELETE", f"/v1/kv/{keys.start}", {"prev": previous and "true"}, b""
                return "DELETE", "/v1/kv", _range(keys) | {"limit": limit}, b""
            case Transaction():
                return "POST", "/v1/txn", {}, encode(transaction_json(operation))
            case Grant(lease, ttl_s):
                return "POST", "/v1/leases", {}, encode({"id": f"{lease:x}", "ttl": ttl_s})
            case KeepAlive(lease):
                return "POST", f"/v1/leases/{lease:x}/keepalive", {}, b""
            case Revoke(lease):
                return "DELETE", f"/v1/leases/{lease:x}", {}, b""
            case Lock(name, lease, ttl_s):
                request = {"lease": f"{lease:x}", "ttl": ttl_s, "wait": attempt.timeout_s}
                return "POST", f"/v1/locks/{name}", {}, encode(request)
            case Unlock(name, _, token):
                return "DELETE", f"/v1/locks/{name}", {"token": token}, b""
            case Compact(revision):
                return "DELETE", "/v1/history", {"before": revision}, b""
            case ListChanges(key, limit):
                return "GET", "/v1/history", {"key": key, "limit": limit, "previous": "true"}, b""
        raise ValueError(operation)

    async def _send(
        self, attempt: Attempt, method: str, target: str, headers: dict[str, str], body: bytes
    ) -> HttpResponse:
        """Follows redirects."""
        if attempt.idempotency_key is not None:
            headers["Idempotency-Key"] = attempt.idempotency_key
        if self.asks_for_redirects:
            headers["Raftkv-Route"] = "redirect"
        if self._rng.random() < 0.5:
            headers["Request-Id"] = f"{self._rng.getrandbits(64):x}"
        for _ in range(REDIRECTS_MAX):
            response = await self.http(attempt, method, target, headers, body)
            if "Request-Id" in headers and response.headers.get("request-id") != headers["Request-Id"]:
                raise Violation(
                    "response", f"{method} {target} got the response to another request: {response}"
                )
            is_expired = response.status == 422 and b"idempotency_expired" in response.body
            if is_expired and not re.fullmatch(r"[0-9a-f]{16}/[0-9]+", attempt.idempotency_key or ""):
                raise Violation("error", f"the key {attempt.idempotency_key!r} was taken for a sequence")
            if response.status != 307:
                return response
            location = urlsplit(response.headers["location"])
            attempt.node = f"{location.scheme}://{location.netloc}"
        raise NotSent("too many redirects")


def is_plain(read: Get) -> bool:
    return read.order == "key" and not read.descending


def transaction_json(transaction: Transaction) -> Json:
    return {
        "compare": [
            _range(compare.keys) | {"target": compare.field, "op": compare.operator, "value": compare.value}
            for compare in transaction.compares
        ],
        "success": [_step_json(step) for step in transaction.success],
        "failure": [_step_json(step) for step in transaction.failure],
    }


def _step_json(step: Step) -> Json:
    match step:
        case Get(keys, limit, order, descending):
            options = {"order": order, "descending": descending} | ({"limit": limit} if limit else {})
            return {"get": _range(keys) | ({} if keys.is_key else options)}
        case Put(key, value, _, previous):
            return {"put": {"key": key, "value": value, "prev": previous}}
        case Append(key, value):
            return {"append": {"key": key, "value": value}}
        case Increment(key, by):
            return {"incr": {"key": key, "by": by}}
        case Enqueue(queue, value):
            return {"enqueue": {"queue": queue, "value": value}}
        case Delete(keys, limit, previous):
            return {"delete": _range(keys) | {"prev": previous} | ({"limit": limit} if limit else {})}
    return {"txn": transaction_json(step)}


def _range(keys: Range) -> Json:
    if keys.is_key:
        return {"key": keys.start}
    return (
        {"prefix": keys.start} if keys == Range.prefix(keys.start) else {"start": keys.start, "end": keys.end}
    )


def _decode(operation: Operation, response: HttpResponse) -> Response:
    if (
        isinstance(operation, Get)
        and operation.keys.is_key
        and "json" not in response.headers["content-type"]
    ):
        item = {"value": response.body.decode(), "mod_revision": int(response.headers["etag"].strip('"'))}
        return Response({"items": [item]})
    if response.headers["content-type"] == "application/x-ndjson":  # An export.
        *lines, end = map(decode, response.body.splitlines())
        return Response({"items": [_item(line) for line in lines], "count": end["count"]}, end["revision"])
    body = decode(response.body)
    match operation:
        case Get(keys) if keys.is_key:
            return Response(step_result(operation, body))
        case Get():
            items = [_item(item) for item in body["items"]]
            return Response({"items": items, "more": body["next_cursor"] is not None}, body["revision"])
        case Put() | Replace() | Fenced():
            put = operation if isinstance(operation, Put) else operation.put
            return Response(step_result(put, body) | {"created": response.status == 201}, body["revision"])
        case Append() | Increment() | Delete() | Transaction():
            return Response(step_result(operation, body), body["revision"])
        case Revoke():
            return Response({"deleted": body["deleted"]}, body["revision"])
        case Lock():
            return Response({"token": body["token"]})
        case ListChanges():
            events = [_event(change["revision"], change) for change in body["changes"]]
            return Response({"changes": events, "oldest_revision": body["oldest_revision"]}, body["revision"])
    return Response({})


def step_result(step: Step, body: Any) -> Result:
    match step:
        case Get(keys) if keys.is_key:
            return {"items": [_item(body)] if body else []}
        case Get():
            return {"items": [_item(item) for item in body["items"]], "count": body["count"]}
        case Put(previous=previous):
            return {"previous": body["prev"] and _item(body["prev"])} if previous else {}
        case Append():
            return {"length": body["length"]}
        case Increment():
            return {"value": body["value"]}
        case Enqueue():
            return {"id": body["id"]}
        case Delete(keys, _, previous):
            result = {"deleted": body["deleted"]} | ({} if keys.is_key else {"more": body["more"]})
            if previous:
                items = [body["prev"]] if keys.is_key else body["prevs"]
                result["previous"] = [_item(item) for item in items if item]
            return result
    steps = step.success if body["succeeded"] else step.failure
    responses = [step_result(*pair) for pair in zip(steps, body["responses"], strict=True)]
    return {"succeeded": body["succeeded"], "responses": responses}


def _item(item: Json) -> Item:
    revisions = item["create_revision"], item["mod_revision"], item["version"]
    return Item(item["key"], item["value"], *revisions, int(item.get("lease", "0"), 16))


def _event(revision: int, change: Json) -> Event:
    previous = _item(change["previous"]) if change.get("previous") else None
    item = _item(change) if change["type"] == "put" else None
    return Event(revision, change["key"], item, previous)


def rejection(problem: Json) -> Response:
    """Returns the result that an error response stands for. Raises Failure if it has none."""
    if problem["code"] == "key_not_found":
        return Response({"items": []})
    if problem["code"] in REJECTIONS:
        return Response({"rejected": problem["code"]})
    raise failure(problem)


def failure(problem: Json) -> Failure:
    unknown = problem["outcome"] == "unknown"
    if problem["code"] not in (UNKNOWN if unknown else NOT_APPLIED):
        raise Violation("error", f"a correct request got {problem}")
    return Failure(problem["code"], unknown=unknown)
