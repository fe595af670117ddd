"""Batches and exports: more data than fits into one request."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable
from typing import Final

import aiohttp
import msgspec

from raftkv.client.batch import Batch, LineResult, Operation
from raftkv.client.connections import TRANSPORT_ERRORS, read_lines
from raftkv.client.encoding import fields_of_key, item_of
from raftkv.client.requests import Mixin
from raftkv.client.responses import Item, StreamCut, transient

SILENCE_S: Final = 25.0  # the read timeout during an export


class Bulk(Mixin):
    """The methods of `Client` for batches and exports."""

    async def batch(
        self,
        operations: AsyncIterable[Operation] | Iterable[Operation],
        on_result: Callable[[LineResult], None],
    ) -> None:
        """Runs many operations, each exactly once. A batch is not atomic: use `txn` for that.

        >>> results = []
        >>> rows = ({"op": "put", "key": f"row/{n}", "value": str(n)} for n in range(1000))
        >>> await client.batch(rows, results.append)
        >>> len(results)
        1000

        Each operation is a dict in the format of a line of `POST /v1/batch`. `on_result` is called once per
        operation. If it raises, the batch stops. `SyncClient` runs `operations` and `on_result` on its own
        thread, where they can't call the same client. While they block, it renews no locks.

        An operation gets an error result after 100 seconds without a response. Until the batch's first
        response, the client's `timeout_s` applies instead.
        """
        with self._requests.writing(key=None):  # A batch may write any key.
            await Batch(self._requests, on_result).run(operations)

    async def export(self, prefix: str = "") -> AsyncIterator[Item]:
        """Yields all items with the prefix in the order of their keys, as they were at one revision. Raises
        StreamCut at the end if items are missing.

        >>> written = await client.put("app/colour", "red")
        >>> [item.key async for item in client.export("app/")]
        ['app/colour']
        """
        async for line in self.export_lines(prefix):
            document = msgspec.json.decode(line)
            if "_end" not in document:
                yield item_of(document)

    async def export_lines(self, prefix: str = "") -> AsyncIterator[bytes]:
        """Yields the lines of `GET /v1/export`. The last line has the count and the checksum, which are
        verified. Raises StreamCut if they are wrong or missing.

        >>> written = await client.put("app/colour", "red")
        >>> len([line async for line in client.export_lines("app/")])
        2
        """
        requests = self._requests
        query = fields_of_key(prefix, "prefix")
        response, _ = await requests.open("/v1/export", query, deadline=requests.deadline())
        async with response:
            async for line in _checked_lines(response):
                yield line


async def _checked_lines(response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    """Yields the lines of an export with their newlines, ending with the verified `_end` line. Raises
    StreamCut."""
    checksum = hashlib.sha256()
    count = 0
    try:
        async for line in read_lines(response, SILENCE_S):
            if line.startswith(b'{"_end"'):
                _check_end(line, count, checksum.hexdigest())
                yield line + b"\n"
                return
            checksum.update(line + b"\n")
            count += 1
            yield line + b"\n"
    except TRANSPORT_ERRORS as error:
        raise _cut(f"after {count} items: {str(error) or 'the node stopped sending'}") from error
    raise _cut(f"after {count} items, before its last line")


def _check_end(line: bytes, count: int, checksum: str) -> None:
    try:
        end = msgspec.json.decode(line)
        expected_count, expected_checksum = end["count"], end["sha256"]
    except (msgspec.MsgspecError, KeyError, TypeError):
        raise _cut(f"its last line is unreadable: {line[:200]!r}") from None
    if count != expected_count or checksum != expected_checksum:
        raise _cut(
            f"{count} items of sha256 {checksum} arrived; "
            f"its last line says {expected_count} of {expected_checksum}"
        )


def _cut(detail: str) -> StreamCut:
    return StreamCut(transient("stream_cut", detail))
