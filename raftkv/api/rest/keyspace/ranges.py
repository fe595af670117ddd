"""Lists, deletes and exports ranges of keys.

A list is one page at one revision, and its cursor leads to the next. An export has all keys at
one revision, however long the client takes to read it. Both are built in small steps, between which other
requests run.

With a delimiter, keys that share a prefix up to it are *folded* into one row, like a directory.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.reader import PrefixView, RangeView, Reader
from raftkv.api.pipeline.reads import has_changed, name_cluster, not_changed, read_barrier
from raftkv.api.pipeline.request import Request, Streamed, bounded, no_body
from raftkv.api.pipeline.writes import write
from raftkv.api.rest.schemas import keys as schemas
from raftkv.api.wire.headers import OLD_CLIENT, wants_ndjson
from raftkv.api.wire.responses import (
    NDJSON,
    Response,
    encode_json,
    encode_lines,
    envelopes,
    json_response,
    key_lists,
)
from raftkv.backup.tiered.resolver import stream_deadline
from raftkv.config.limits import Limits
from raftkv.errors import BadRequest
from raftkv.kv.glob import Glob
from raftkv.kv.operations import DeletePrefix, DeleteRange
from raftkv.kv.operations.delete import Deleted, RangeDeleted
from raftkv.kv.prefixes import prefix_end
from raftkv.model import EXPORT_ANNOUNCEMENT, EXPORT_METADATA, key_fields
from raftkv.service.reads.scans import EXAMINED_KEYS_MAX, FOLDED, Selection, select_matches

EXPORT_ITEMS = 250  # A page of this many items blocks the event loop for 0.7 ms.
STREAMED_BYTES_MIN = 256 << 10  # a list of at least this size is streamed
PART_BYTES = 64 << 10  # A streamed list is encoded in parts of this size.

DEFAULT_LIMITS = Limits()

_CURSOR_VERSION = 1


async def list_keys(request: Request) -> Response | Streamed:
    query = request.query
    limit = bounded(request, "limit", "list_items_max")
    key_range = ListedRange(
        prefix=query.get("prefix", b""),
        start=query.get("start", b""),
        end=query.get("end") or None,
        delimiter=query.get("delimiter", b""),
        glob=query.get("glob"),
        descending=query.get("descending", False),
    )
    keys = _open_listed(request, key_range)
    await no_body(request)
    await read_barrier(request)
    if not await has_changed(request, keys, key_range.bounds()):
        name_cluster(request)
        return not_changed(query["after"])
    page = await _read_page(request, keys, key_range, limit)
    request.revision = page.revision  # clients start watching from this revision
    cursor = None if page.following is None else key_range.cursor(page.following)
    keys_only = query.get("keys_only", False)
    if not keys_only:  # Fetch before the status is sent, so that an outage of the backup store gives 503.
        page = await page.resolved(request.service.resolver, request.deadline)
    keys.recheck()
    name_cluster(request)
    return _page_response(request, page, cursor, keys_only=keys_only, folds=bool(key_range.delimiter))


def _open_listed(request: Request, listed: ListedRange) -> RangeView:
    """If a list has a prefix, each of its pages is authorized and audited as that whole prefix."""
    reader = Reader(request)
    if listed.glob is not None:  # Every match has both prefixes, so the longer one is enough.
        return reader.prefix(max(listed.glob.prefix, listed.prefix, key=len))
    if "prefix" in request.query:
        return reader.prefix(listed.prefix)
    return reader.between(listed.start, listed.end)


async def _read_page(request: Request, keys: RangeView, key_range: ListedRange, limit: int) -> Selection:
    service, glob, descending = request.service, key_range.glob, key_range.descending
    pause, bytes_max = partial(time_slices.take_next, request), service.list_bytes_max
    fold = key_range.fold if key_range.delimiter else None
    read = partial(
        keys.scan,
        *key_range.bounds(request.query.get("cursor")),
        revision=request.query.get("revision"),
        descending=descending,
    )
    if glob is None:
        return await read(limit=limit, bytes_max=bytes_max, fold=fold)
    examined = await read(limit=EXAMINED_KEYS_MAX)
    return await select_matches(
        examined, glob, pause=pause, limit=limit, bytes_max=bytes_max, fold=fold, descending=descending
    )


@dataclass(frozen=True, slots=True)
class ListedRange:
    """The keys that have `prefix`, match `glob`, and satisfy `start <= key < end`. None is no condition.

    A cursor holds all that the next page needs, so any node can serve that page. Its position can only narrow
    the range, so a forged cursor reveals no other keys.
    """

    prefix: bytes = b""
    start: bytes = b""
    end: bytes | None = None
    delimiter: bytes = b""
    glob: Glob | None = None
    descending: bool = False

    def bounds(self, cursor: str | None = None) -> tuple[bytes, bytes | None]:
        """Returns the rest of the range after the cursor, as `lower <= key < upper`.

        Raises BadRequest if the cursor is malformed or belongs to another range."""
        prefixes = (self.prefix, b"" if self.glob is None else self.glob.prefix)
        lowers, uppers = [self.start, *prefixes], [self.end, *map(prefix_end, prefixes)]
        if cursor is not None and self.descending:
            uppers.append(self._position(cursor))
        elif cursor is not None:
            lowers.append(self._position(cursor))
        return max(lowers), min((upper for upper in uppers if upper is not None), default=None)

    def fold(self, key: bytes) -> bytes | None:
        """Returns the key up to and including the first delimiter after the prefix, if it has one."""
        cut = key.find(self.delimiter, len(self.prefix))
        return None if cut < 0 else key[: cut + len(self.delimiter)]

    def cursor(self, position: bytes) -> str:
        """Returns an opaque cursor: the position to resume from, and a hash of this range."""
        raw = msgspec.msgpack.encode((_CURSOR_VERSION, position, self._hash()))
        return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()

    def _position(self, cursor: str) -> bytes:
        try:
            # With `altchars`, Python 3.15 would emit a warning for a client's "+" or "/".
            standard = cursor.replace("-", "+").replace("_", "/")
            raw = base64.b64decode(standard + "=" * (-len(cursor) % 4), validate=True)
            version, position, range_hash = msgspec.msgpack.decode(raw, type=tuple[int, bytes, bytes])
        except (ValueError, msgspec.MsgspecError) as error:
            raise BadRequest(
                f"query parameter cursor: {cursor[:80]!r} is not a cursor; "
                "use the next_cursor of the previous page"
            ) from error
        if version != _CURSOR_VERSION or range_hash != self._hash():
            raise BadRequest(
                "query parameter cursor: it belongs to another range; use the next_cursor of a page with "
                "the same prefix, start, end and delimiter, and the same glob and order"
            )
        return position

    def _hash(self) -> bytes:
        parts: list[object] = [self.prefix, self.start, self.end, self.delimiter]
        # Other lists omit these fields. The hash must not change, because a cursor may come from any member.
        if self.glob is not None or self.descending:
            parts += [None if self.glob is None else self.glob.pattern, self.descending]
        return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=8).digest()


def _page_response(
    request: Request, page: Selection, cursor: str | None, *, keys_only: bool, folds: bool
) -> Response | Streamed:
    size_bytes = page.size_bytes()
    is_streamed = size_bytes >= STREAMED_BYTES_MIN
    slices = page.parts(PART_BYTES, keys_only=False) if is_streamed else [slice(None)]
    if wants_ndjson(request.headers):
        headers = () if cursor is None else (("Raftkv-Next-Cursor", cursor),)
        head = Response(200, content_type=NDJSON, headers=headers)
        parts = _ndjson_parts(page, slices, cursor, keys_only)
    else:
        head = Response(200)
        parts = _json_parts(page, slices, cursor, keys_only, folds=folds)
    if is_streamed:
        return Streamed(head, _scheduled(request, parts), held_bytes=size_bytes)
    return Response(200, b"".join(parts), head.content_type, head.headers)


def _json_parts(
    page: Selection, slices: Iterable[slice], cursor: str | None, keys_only: bool, *, folds: bool
) -> Iterator[bytes]:
    """Yields one JSON object in parts. Each is encoded by itself, and loses its brackets to fit in."""
    yield b'{"revision":%d,"items":[' % page.revision
    prefixes: list[bytes] = []
    separator = b""
    for part in slices:
        rows: Iterable[tuple[bytes, bytes]] = zip(page.keys[part], page.records[part], strict=True)
        if folds:
            rows = list(rows)
            prefixes += [key for key, data in rows if data == FOLDED]
            rows = [(key, data) for key, data in rows if data != FOLDED]
        if items := envelopes(rows, keys_only=keys_only):
            yield separator + encode_json(items)[1:-1]
            separator = b","
    folded: dict[str, Any] = key_lists(prefixes, "prefixes") if folds else {}
    yield b"]," + encode_json({**folded, "next_cursor": cursor})[1:]


def _ndjson_parts(
    page: Selection, slices: Iterable[slice], cursor: str | None, keys_only: bool
) -> Iterator[bytes]:
    """Yields a line per item or folded prefix in key order, then `next_cursor` if there are more."""
    for part in slices:
        rows = list(zip(page.keys[part], page.records[part], strict=True))
        items = iter(envelopes((row for row in rows if row[1] != FOLDED), keys_only=keys_only))
        yield encode_lines(
            [key_fields(key, "prefix") if data == FOLDED else next(items) for key, data in rows]
        )
    if cursor is not None:
        yield encode_json({"next_cursor": cursor}) + b"\n"


async def _scheduled(request: Request, parts: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Builds each part only on demand, so a slow reader costs no more than it reads."""
    for part in parts:
        yield part
        await time_slices.take_next(request)


async def delete_keys(request: Request) -> Response:
    has_bounds = "start" in request.query or "end" in request.query
    command = _range_deletion(request) if has_bounds else _prefix_deletion(request)
    await no_body(request)
    # A retry under an idempotency key is recognized by a digest of `requested`, its fingerprint. That must be
    # the same on a node with another limit. `DeleteRange` itself keeps its limit out of the fingerprint.
    requested = None
    if isinstance(command, DeletePrefix):
        requested = DeletePrefix(command.prefix, request.query.get("limit", DEFAULT_LIMITS.delete_keys_max))
    result = await write(request, command, requested=requested)
    assert isinstance(result, Deleted | RangeDeleted)
    return json_response(
        200, schemas.RangeDeleted(revision=result.revision, deleted=result.deleted, more=result.more)
    )


def _prefix_deletion(request: Request) -> DeletePrefix:
    query = request.query
    prefix: bytes = query.get("prefix", b"")
    all_keys = query.get("all", False)
    if not prefix and not all_keys:
        raise BadRequest(
            "query parameter prefix: an empty prefix matches every key; give a prefix, or all=true"
        )
    if prefix and all_keys:
        raise BadRequest("query parameter all: cannot be combined with prefix")
    return DeletePrefix(prefix, bounded(request, "limit", "delete_keys_max"))


def _range_deletion(request: Request) -> DeleteRange:
    query = request.query
    if "prefix" in query or "all" in query:
        raise BadRequest("query parameters: start and end cannot be combined with prefix or all")
    for name in ("start", "end"):
        if query.get(name) == b"":  # Usually, a script's variable is unset.
            raise BadRequest(f"query parameter {name}: it is empty; omit it to delete without that bound")
    limit = bounded(request, "limit", "delete_keys_max")
    return DeleteRange(query.get("start", b""), query.get("end"), limit)


async def export(request: Request) -> Streamed:
    keys = Reader(request).prefix(request.query.get("prefix", b""))
    await no_body(request)
    await read_barrier(request)
    request.service.exports.check_count(request.client, request.connection)
    # `raftkv kv export` of 0.11.0 drops the end line, so its files would look truncated.
    announces_end = OLD_CLIENT not in request.headers
    return Streamed(Response(200, content_type=NDJSON), export_lines(request, keys, announces_end))


async def export_lines(
    request: Request, keys: PrefixView, announces_end: bool = True
) -> AsyncIterator[bytes]:
    """Yields all items, page by page, as they were when the first line was requested."""
    digest = hashlib.sha256()
    count = 0
    with keys.export() as image:
        while page := image.next_page(EXPORT_ITEMS):
            records = await request.service.resolver.records(
                list(page.records), stream_deadline(), keep=False
            )
            request.recheck_rights()
            items = envelopes(zip(page.keys, records, strict=True))
            for key, item in zip(page.keys, items, strict=True):
                if isinstance(item, dict) and "lease" in item:
                    left_ms = keys.expires_in_ms(key, int(item["lease"], 16))
                    item |= {} if left_ms is None else {"expires_in_ms": left_ms}
            lines = encode_lines(items)
            if announces_end and not count:
                lines = lines.replace(EXPORT_METADATA, EXPORT_ANNOUNCEMENT, 1)
            digest.update(lines)
            count += len(page)
            yield lines
            await asyncio.sleep(0)  # lets other requests run: an export may take long
        end = {"_end": True, "count": count, "revision": image.state.revision, "sha256": digest.hexdigest()}
        yield encode_json(end) + b"\n"
