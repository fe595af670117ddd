"""Key operations: `get`, `put`, `delete` and their relatives.

Each method builds a request, which `requests.py` sends and retries.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import IO, Any, Final, TypeVar, cast

from raftkv.client.coordination import Fence, fence
from raftkv.client.downloads import ValueReader
from raftkv.client.encoding import Json, bytes_of, fields_of_key, fields_of_keys, json_bytes
from raftkv.client.errors import NotFound, not_a_raftkv
from raftkv.client.requests import Query, Request, Requests
from raftkv.client.responses import (
    Appended,
    Deleted,
    Incremented,
    Item,
    Response,
    Value,
    Written,
    integer_of,
    item_of,
    revision_of,
    store_revision_of,
)
from raftkv.client.uploads import STREAMED_BYTES_MIN, Source, upload
from raftkv.system.threads import in_thread

Default = TypeVar("Default")
RAISE: Final[Any] = NotFound  # the sentinel for "no default"

PAGE_ITEMS: Final = 1000
_BINARY: Final = "application/octet-stream"

# A key that no proxy, and no URL library, would rewrite in a path. Every other key goes in the query.
_PLAIN_KEY = re.compile(r"[A-Za-z0-9_~-][A-Za-z0-9._~-]*(?:/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*")


class Keys:
    """The methods of `Client` that read and write keys."""

    _requests: Requests

    async def get(
        self,
        key: str,
        default: Default = RAISE,
        *,
        stale: bool = False,
        min_revision: int | None = None,
        max_staleness_ms: int | None = None,
        revision: int | None = None,
        timeout_s: float | None = None,
    ) -> Value | Default:
        """Returns the value of the key with its content type and revision. If the key doesn't exist, returns
        `default`, or raises NotFound if there is no default.

        >>> written = await client.put("hello", "world")
        >>> (await client.get("hello")).value
        b'world'
        >>> await client.get("nothing", None) is None
        True

        By default the read is linearizable: it reflects every write that was acknowledged before the call.
        `stale=True` returns one node's local state at once. `max_staleness_ms` then limits the time since
        that node last heard from a leader. `min_revision` waits until the node has that revision. `revision`
        returns the value as it was then, and raises Compacted if the history no longer has it.

        If the client has a cache, `max_staleness_ms` without `stale` allows a cached value up to that age.
        `age_ms` in the result says how old it is.

        A large value is loaded into memory too. `open` streams it.
        """
        try:
            if stale or revision is not None:
                query = _freshness(stale, min_revision, max_staleness_ms, revision)
                return await self._get(key, query, timeout_s)
            return await self._get_latest(key, min_revision, max_staleness_ms, timeout_s)
        except NotFound:
            if default is RAISE:
                raise
            return default

    async def _get_latest(
        self, key: str, min_revision: int | None, max_staleness_ms: int | None, timeout_s: float | None
    ) -> Value:
        query = _freshness(False, min_revision)
        cache = self._requests.cache
        if cache is None:
            return await self._get(key, query, timeout_s)
        if max_staleness_ms is not None:
            value = cache.fresh_value(key, age_ms_max=max_staleness_ms, min_revision=min_revision)
            if value is not None:
                return value
        with cache.reading(key) as read:
            headers = {} if read.known is None else {"If-None-Match": f'"{read.known.revision}"'}
            try:
                response = await self._read_key(key, query, headers=headers, timeout_s=timeout_s)
            except NotFound as error:
                cache.absent(read, error.revision)
                raise
            confirmed = response.status == 304 and read.known is not None
            value = read.known if confirmed else await self._value_of(key, query, response, timeout_s)
            assert value is not None
            cache.keep(read, value, store_revision_of(response.headers))
            return value

    async def _get(self, key: str, query: Query, timeout_s: float | None) -> Value:
        response = await self._read_key(key, query, timeout_s=timeout_s)
        return await self._value_of(key, query, response, timeout_s)

    async def _value_of(self, key: str, query: Query, response: Response, timeout_s: float | None) -> Value:
        if response.stream is None:
            return _inline_value(response)
        with closing(self._reader(key, query, response, timeout_s)) as reader:
            return Value(await reader.read(), reader.content_type, reader.revision)

    def _reader(self, key: str, query: Query, response: Response, timeout_s: float | None) -> ValueReader:
        return ValueReader(self._requests, Request("GET", *_at_key(key, query)), response, timeout_s)

    @asynccontextmanager
    async def open(
        self,
        key: str,
        *,
        stale: bool = False,
        min_revision: int | None = None,
        max_staleness_ms: int | None = None,
        revision: int | None = None,
        timeout_s: float | None = None,
    ) -> AsyncIterator[ValueReader]:
        """Gives the block a value of any size as a seekable binary file. Takes the same options as `get`, but
        `timeout_s` limits only the time without progress. Raises NotFound.

        >>> written = await client.put("hello", "world")
        >>> async with client.open("hello") as file:
        ...     print(file.size, await file.read(3))
        5 b'wor'

        A large value is streamed, and its digest is verified. If a node fails, another one continues.
        """
        query = _freshness(stale, min_revision, max_staleness_ms, revision)
        response = await self._read_key(key, query, timeout_s=timeout_s)
        with closing(self._reader(key, query, response, timeout_s)) as reader:
            yield reader

    async def get_json(
        self,
        key: str,
        default: Any = RAISE,
        *,
        stale: bool = False,
        min_revision: int | None = None,
        max_staleness_ms: int | None = None,
        revision: int | None = None,
        timeout_s: float | None = None,
    ) -> Any:
        """Returns the value of the key, parsed as JSON. Otherwise like `get`. Raises ValueError if the value
        isn't JSON.

        >>> written = await client.put_json("settings", {"colour": "red"})
        >>> await client.get_json("settings")
        {'colour': 'red'}
        >>> await client.get_json("nothing", {})
        {}
        """
        stored = await self.get(
            key,
            default,
            stale=stale,
            min_revision=min_revision,
            max_staleness_ms=max_staleness_ms,
            revision=revision,
            timeout_s=timeout_s,
        )
        return json.loads(stored.value) if isinstance(stored, Value) else stored

    async def get_item(
        self,
        key: str,
        *,
        stale: bool = False,
        min_revision: int | None = None,
        max_staleness_ms: int | None = None,
        revision: int | None = None,
        timeout_s: float | None = None,
    ) -> Item:
        """Returns the key with its value, revisions and version. Takes the same options as `get`. Raises
        NotFound.

        >>> written = await client.put("hello", "world")
        >>> item = await client.get_item("hello")
        >>> item.value, item.version
        (b'world', 1)
        """
        query = {"format": "json", **_freshness(stale, min_revision, max_staleness_ms, revision)}
        return item_of((await self._read_key(key, query, timeout_s=timeout_s)).json())

    async def put(
        self,
        key: str,
        value: bytes | str | IO[bytes],
        *,
        content_type: str | None = None,
        if_revision: int | None = None,
        if_exists: bool | None = None,
        previous: bool = False,
        ttl_s: float | None = None,
        lease: str | None = None,
        lock: Fence | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Written:
        """Writes the key. A `str` is stored as UTF-8, and a binary file is read to its end.

        >>> written = await client.put("hello", "world")
        >>> written.created
        True
        >>> written = await client.put("hello", b"again", if_revision=written.revision)
        >>> written = await client.put("session/7", "anna", ttl_s=30)

        `if_revision` writes only if the key has this revision, and 0 means that it doesn't exist. `if_exists`
        writes only if the key exists, or with False only if it doesn't. Otherwise the call raises
        PreconditionFailed. `lock` writes only while the lock is held, and otherwise raises LockLost.

        The key expires after `ttl_s` seconds, or together with `lease`. `previous=True` returns the item that
        was replaced. With your own `idempotency_key` you can retry the call, and the write is applied once.

        A value above 1 MiB is streamed, and `timeout_s` then limits only the time without progress. Nodes
        accept it with `--values-in-store`. A file that cannot seek is not sent again after a failure.
        """
        query: dict[str, str | int] = {"prev": "true"} if previous else {}
        query |= _lifetime(ttl_s, lease)
        body = await _body_of(value)
        request = _write_request("PUT", key, query, if_revision, if_exists, lock, content_type or _BINARY)
        response = await self._write_key(key, request, idempotency_key, timeout_s, body)
        document = response.json()
        return Written(
            integer_of(document, "revision"), response.status == 201, _previous(document), response.replayed
        )

    async def put_json(
        self,
        key: str,
        document: Any,
        *,
        if_revision: int | None = None,
        if_exists: bool | None = None,
        previous: bool = False,
        ttl_s: float | None = None,
        lease: str | None = None,
        lock: Fence | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Written:
        """Stores a document as JSON. Takes the same options as `put`.

        >>> written = await client.put_json("settings", {"colour": "red"}, if_exists=False)
        """
        return await self.put(
            key,
            json_bytes(document),
            content_type="application/json",
            if_revision=if_revision,
            if_exists=if_exists,
            previous=previous,
            ttl_s=ttl_s,
            lease=lease,
            lock=lock,
            idempotency_key=idempotency_key,
            timeout_s=timeout_s,
        )

    async def delete(
        self,
        key: str,
        *,
        if_revision: int | None = None,
        if_exists: bool | None = None,
        previous: bool = False,
        lock: Fence | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Deleted:
        """Deletes the key. `deleted` in the result is 0 if it didn't exist. Takes the conditions of `put`.

        >>> written = await client.put("hello", "world")
        >>> (await client.delete("hello")).deleted
        1
        >>> (await client.delete("hello")).deleted
        0
        """
        query = {"prev": "true"} if previous else {}
        request = _write_request("DELETE", key, query, if_revision, if_exists, lock)
        return _deleted(await self._write_key(key, request, idempotency_key, timeout_s))

    async def append(
        self,
        key: str,
        value: bytes | str,
        *,
        if_revision: int | None = None,
        if_exists: bool | None = None,
        lock: Fence | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Adds bytes to the end of the value. Creates the key if it doesn't exist. Takes the same conditions
        as `put`.

        >>> (await client.append("log", "started, ")).length
        9
        >>> (await client.append("log", "ended")).length
        14
        """
        request = _write_request("POST", key, {"op": "append"}, if_revision, if_exists, lock, _BINARY)
        response = await self._write_key(key, request, idempotency_key, timeout_s, bytes_of(value))
        document = response.json()
        return Appended(integer_of(document, "revision"), integer_of(document, "length"), response.replayed)

    async def touch(
        self,
        key: str,
        *,
        ttl_s: float | None = None,
        lease: str | None = None,
        if_revision: int | None = None,
        lock: Fence | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Written:
        """Sets the TTL or lease of an existing key without changing its value. Without `ttl_s` and `lease`
        the key no longer expires. Raises PreconditionFailed if there is no such key.

        >>> revision = (await client.put("session", "alice", ttl_s=30)).revision
        >>> (await client.touch("session", ttl_s=60)).revision > revision
        True
        """
        query = {"op": "touch", **_lifetime(ttl_s, lease)}
        request = _write_request("POST", key, query, if_revision, None, lock)
        response = await self._write_key(key, request, idempotency_key, timeout_s)
        return Written(integer_of(response.json(), "revision"), False, None, response.replayed)

    async def incr(
        self,
        key: str,
        by: int = 1,
        *,
        if_revision: int | None = None,
        if_exists: bool | None = None,
        lock: Fence | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Incremented:
        """Increments a value that is a decimal integer. A missing key counts as 0. Takes the same conditions
        as `put`. Raises BadRequest if the value isn't an integer.

        >>> (await client.incr("visits")).value
        1
        >>> (await client.incr("visits", by=10)).value
        11
        """
        request = _write_request("POST", key, {"op": "incr", "by": by}, if_revision, if_exists, lock)
        response = await self._write_key(key, request, idempotency_key, timeout_s)
        document = response.json()
        return Incremented(integer_of(document, "revision"), integer_of(document, "value"), response.replayed)

    async def list(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        limit: int | None = None,
        keys_only: bool = False,
        stale: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncIterator[Item]:
        """Yields up to `limit` items with the prefix in key order, from `start` up to but excluding `end`.

        >>> written = await client.put("app/colour", "red")
        >>> async for item in client.list("app/"):
        ...     print(item.key, item.value)
        app/colour b'red'

        The items are loaded page by page, so later pages can include later writes. `export` has all items at
        one revision.
        """
        remaining, cursor = limit, None
        query = _freshness(stale) | fields_of_keys(prefix=prefix, start=start, end=end)
        if keys_only:
            query["keys_only"] = "true"
        while remaining is None or remaining > 0:
            query["limit"] = PAGE_ITEMS if remaining is None else min(remaining, PAGE_ITEMS)
            if cursor is not None:
                query["cursor"] = cursor
            page = (await self._requests.read("/v1/kv", query, timeout_s=timeout_s)).json()
            items = [item_of(document) for document in page.get("items", ())]
            for item in items:
                yield item
            cursor = page.get("next_cursor")
            remaining = None if remaining is None else remaining - len(items)
            if not cursor:
                return

    async def delete_prefix(
        self,
        prefix: str,
        *,
        all: bool = False,
        limit: int | None = None,
        lock: Fence | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Deleted:
        """Atomically deletes the keys with the prefix, up to a limit: if `more` in the result is true, call
        again. `all=True` allows an empty prefix.

        >>> written = await client.put("app/colour", "red")
        >>> (await client.delete_prefix("app/")).deleted
        1
        """
        query: dict[str, str | int] = {**fields_of_key(prefix, "prefix"), **fence(lock)}
        if all:
            query["all"] = "true"
        if limit is not None:
            query["limit"] = limit
        request = Request("DELETE", "/v1/kv", query)
        return _deleted(
            await self._requests.write(request, idempotency_key=idempotency_key, timeout_s=timeout_s)
        )

    async def _read_key(
        self, key: str, query: Query, *, headers: dict[str, str] | None = None, timeout_s: float | None
    ) -> Response:
        return await self._requests.read(*_at_key(key, query), headers=headers, timeout_s=timeout_s)

    async def _write_key(
        self,
        key: str,
        request: Request,
        idempotency_key: str | None,
        timeout_s: float | None,
        body: bytes | Source = b"",
    ) -> Response:
        if isinstance(body, Source):
            with self._requests.writing(key):
                return await upload(self._requests, request, body, idempotency_key, timeout_s)
        request = Request(request.method, request.path, request.query, body, request.headers)
        return await self._requests.write(
            request, key=key, idempotency_key=idempotency_key, timeout_s=timeout_s
        )


def _write_request(
    method: str,
    key: str,
    query: Query,
    if_revision: int | None,
    if_exists: bool | None,
    lock: Fence | None,
    content_type: str | None = None,
) -> Request:
    """Returns a conditional write of the key, without its body."""
    conditions = fence(lock) if if_revision is None else {**fence(lock), "if_revision": if_revision}
    headers = {} if content_type is None else {"Content-Type": content_type}
    if if_exists is not None:
        headers["If-Match" if if_exists else "If-None-Match"] = "*"
    return Request(method, *_at_key(key, {**query, **conditions}), headers=headers)


async def _body_of(value: bytes | str | IO[bytes]) -> bytes | Source:
    """Returns a short value as bytes, and a long one as a source to stream."""
    if not hasattr(value, "read"):
        data = bytes_of(value)
        return data if len(data) < STREAMED_BYTES_MIN else Source(io.BytesIO(data))
    source = await in_thread(lambda: Source(cast(IO[bytes], value)))
    return source.head if len(source.head) < STREAMED_BYTES_MIN else source


def _at_key(key: str, query: Query) -> tuple[str, Query]:
    """Returns the path and the query that address the key."""
    if _PLAIN_KEY.fullmatch(key):
        return f"/v1/kv/{key}", query
    return "/v1/kv", {**fields_of_key(key), **query}


def _freshness(
    stale: bool,
    min_revision: int | None = None,
    max_staleness_ms: int | None = None,
    revision: int | None = None,
) -> dict[str, str | int]:
    query: dict[str, str | int] = {"consistency": "stale"} if stale else {}
    numbers = {"revision": revision, "min_revision": min_revision, "max_staleness_ms": max_staleness_ms}
    return query | {name: value for name, value in numbers.items() if value is not None}


def _inline_value(response: Response) -> Value:
    revision = revision_of(response.headers)
    if revision is None or response.status != 200:
        raise not_a_raftkv(f"a value was requested, but the response has status {response.status} or no ETag")
    return Value(response.body, response.headers.get("content-type", ""), revision)


def _previous(document: Json) -> Item | None:
    previous = document.get("prev")
    return item_of(previous) if isinstance(previous, dict) else None


def _deleted(response: Response) -> Deleted:
    document = response.json()
    return Deleted(
        integer_of(document, "revision"),
        integer_of(document, "deleted"),
        bool(document.get("more", False)),
        _previous(document),
        response.replayed,
    )


def _lifetime(ttl_s: float | None, lease: str | None) -> dict[str, str]:
    """Returns the query parameters for a key's TTL and lease."""
    ttl = {} if ttl_s is None else {"ttl": f"{ttl_s:.3f}s"}
    return ttl if lease is None else {**ttl, "lease": lease}
