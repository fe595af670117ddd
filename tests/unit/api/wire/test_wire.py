"""Tests for request parsing: every key round-trips, and invalid input gets a clear error."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
from collections.abc import AsyncIterator
from urllib.parse import quote, quote_from_bytes

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.api.pipeline.router import KEY_PREFIX, match
from raftkv.api.pipeline.routes import ROUTES
from raftkv.api.rest.keyspace.batch import cut_into_parts
from raftkv.api.rest.keyspace.batch_lines import Line, TooLongLine, lines_of, parse_line, parse_lines
from raftkv.api.rest.keyspace.transaction_body import parse_transaction
from raftkv.api.wire.conditions import entity_tags, read_conditions, write_conditions
from raftkv.api.wire.headers import collect_headers, stored_content_type
from raftkv.api.wire.parsing import decoded, parse_query, split_target
from raftkv.api.wire.responses import Response, fields_of, streamed_fields_of
from raftkv.config.limits import LIMITS, Limits
from raftkv.errors import BadRequest, RaftkvError
from raftkv.kv.operations import Condition, Put
from raftkv.kv.operations.parameter import Parameter

DEFAULT_LIMITS = Limits()
keys = st.text(min_size=1, max_size=200).filter(lambda key: not any("\ud800" <= c <= "\udfff" for c in key))


@given(keys, st.booleans())
def test_every_key_round_trips_through_a_path(key: str, slashes_encoded: bool) -> None:
    raw = quote(key, safe="" if slashes_encoded else "/").encode()
    path, query = split_target(b"/v1/kv/" + raw + b"?format=json")
    matched = match("GET", path, [])
    assert (path, query) == (KEY_PREFIX + raw, b"format=json")
    assert matched.argument is not None
    assert decoded(matched.argument, "path") == key.encode()


@given(keys)
def test_every_key_round_trips_through_a_query(key: str) -> None:
    allowed = {"key": Parameter("key", "key", "")}
    for encoded in (quote(key, safe=""), quote(key, safe="").replace("%20", "+")):
        assert parse_query(b"key=" + encoded.encode(), allowed, DEFAULT_LIMITS) == {"key": key.encode()}


@given(st.binary(max_size=60))
def test_decoding_accepts_only_utf_8(raw: bytes) -> None:
    encoded = quote_from_bytes(raw, safe="").encode()
    try:
        raw.decode()
    except UnicodeDecodeError:
        with pytest.raises(BadRequest, match="UTF-8"):
            decoded(encoded, "path")
    else:
        assert decoded(encoded, "path") == raw


@given(st.binary(max_size=80))
def test_a_target_of_any_bytes_is_parsed_or_rejected(target: bytes) -> None:
    try:
        path, query = split_target(target)
        match("GET", path, [])
        decoded(path, "path")
        parse_query(query, {}, DEFAULT_LIMITS)
    except RaftkvError:
        pass


@given(st.binary(max_size=120))
def test_a_line_or_a_transaction_of_any_bytes_is_parsed_or_rejected(body: bytes) -> None:
    for parse in (parse_line, parse_transaction):
        with contextlib.suppress(RaftkvError):
            parse(body, DEFAULT_LIMITS)


@given(
    st.lists(st.tuples(st.sampled_from(["if-match", "ACCEPT", "X-Other", "Expect"]), st.binary(max_size=20)))
)
def test_headers_of_any_bytes_are_parsed_or_rejected(pairs: list[tuple[str, bytes]]) -> None:
    try:
        headers = collect_headers([(name.encode(), value) for name, value in pairs])
        write_conditions(headers, {})
        read_conditions(headers)
    except RaftkvError:
        pass


def test_a_plus_is_a_space_in_a_query_only() -> None:
    assert decoded(b"a+b", "path") == b"a+b"
    assert decoded(b"a+b%2B", "query", form=True) == b"a b+"


@pytest.mark.parametrize(
    ("value", "tags"),
    [
        ('"57"', [(False, "57")]),
        ('W/"57"', [(True, "57")]),
        ('"1", W/"2" ,"a,b"', [(False, "1"), (True, "2"), (False, "a,b")]),
        ('""', [(False, "")]),
    ],
)
def test_entity_tags_are_parsed(value: str, tags: list[tuple[bool, str]]) -> None:
    assert entity_tags("If-Match", value) == tags


@pytest.mark.parametrize("value", ["57", '"57', '57"', '"1" "2"', '"1",', ',"1"', 'w/"1"', "*, *", ""])
def test_a_malformed_entity_tag_list_is_rejected(value: str) -> None:
    with pytest.raises(BadRequest, match="entity tags"):
        entity_tags("If-Match", value)


@pytest.mark.parametrize(
    ("headers", "query", "condition", "revisions"),
    [
        ({}, {}, None, ()),
        ({"If-Match": '"5"'}, {}, Condition(5, None), ()),
        ({"If-Match": "*"}, {}, Condition(None, True), ()),
        ({"If-None-Match": "*"}, {}, Condition(None, False), ()),
        ({}, {"if_revision": 0}, Condition(0, None), ()),
        ({"If-Match": '"5"'}, {"if_revision": 5}, Condition(5, None), ()),
        ({"If-Match": "*"}, {"if_revision": 5}, Condition(5, True), ()),
        ({"If-None-Match": "*"}, {"if_revision": 0}, Condition(0, False), ()),
        ({"If-Match": '"5", "6", "5"'}, {}, Condition(None, None), (5, 6)),
    ],
)
def test_write_conditions_are_parsed(
    headers: dict[str, str], query: dict[str, int], condition: Condition | None, revisions: tuple[int, ...]
) -> None:
    conditions = write_conditions(headers, query)
    assert (conditions.condition, conditions.revisions) == (condition, revisions)


@pytest.mark.parametrize(
    "sent", [None, "application/x-www-form-urlencoded", "Application/X-WWW-Form-URLEncoded; a=b"]
)
def test_curls_default_form_content_type_is_ignored(sent: str | None) -> None:
    assert stored_content_type(sent, "header", DEFAULT_LIMITS) == "application/octet-stream"


@pytest.mark.parametrize("sent", ["a", "a/", "/b", "a/b\r\nX: y", "a b/c", "a/b; c=é", "a/b\0"])
def test_an_invalid_content_type_is_never_stored(sent: str) -> None:
    with pytest.raises(BadRequest):
        stored_content_type(sent, "header", DEFAULT_LIMITS)


def test_response_headers() -> None:
    response = Response(200, b"{}", headers=(("ETag", '"1"'),))
    kind = "Content-Type: application/json\r\n"
    assert fields_of(response) == f'{kind}Content-Length: 2\r\nETag: "1"\r\n'
    assert (
        streamed_fields_of(response, chunked=True)
        == f'{kind}X-Accel-Buffering: no\r\nETag: "1"\r\nTransfer-Encoding: chunked\r\n'
    )
    assert streamed_fields_of(response, chunked=False) == f'{kind}X-Accel-Buffering: no\r\nETag: "1"\r\n'
    assert fields_of(Response(304)) == ""


def test_a_json_document_is_stored_verbatim() -> None:
    line = parse_line(b'{"key": "a", "json": {"x":  [1.50, 2]}}', DEFAULT_LIMITS)
    assert line.operation == Put(b"a", b'{"x":  [1.50, 2]}', "application/json")


@given(
    st.lists(st.text("abc\r", max_size=8).map(str.encode), max_size=8),
    st.lists(st.integers(0, 40), max_size=6),
)
def test_lines_are_the_same_however_the_body_is_split(parts: list[bytes], cuts: list[int]) -> None:
    body = b"\n".join(parts)
    bounds = [0, *sorted(min(cut, len(body)) for cut in cuts), len(body)]

    async def chunks() -> AsyncIterator[bytes]:
        for start, end in itertools.pairwise(bounds):
            yield body[start:end]

    async def collect_lines() -> list[bytes | None]:
        return [
            None if isinstance(line, TooLongLine) else line
            async for lines in lines_of(chunks(), 4)
            for line in lines
        ]

    expected = [None if len(part) > 4 else part for part in parts if part.strip() or len(part) > 4]
    assert asyncio.run(collect_lines()) == expected


@given(st.lists(st.integers(0, 400_000), max_size=20), st.integers(1, 4))
def test_lines_are_split_into_bounded_parts_in_order(sizes: list[int], lines_max: int) -> None:
    lines = [bytes(size) for size in sizes]
    parts = cut_into_parts(lines, lines_max)
    assert [line for part in parts for line in part] == lines
    assert all(1 <= len(part) <= lines_max for part in parts)
    assert all(len(part) == 1 or sum(map(len, part)) <= 256 << 10 for part in parts)


_PUT = b'{"op": "put", "key": "a", "value": "1"}'
_members = st.sampled_from(
    [
        b'"op": "put"', b'"op": "delete"', b'"op": "get"', b'"op": "incr"', b'"key": "a"', b'"key": ""',
        b'"key": "\xc3\xa9"', b'"key": "\\ud800"', b'"value": "}\\n{"', b'"value": ""', b'"base64": "/w=="',
        b'"base64": "x"', b'"json": {"a": [1]}', b'"content_type": "text/plain"', b'"content_type": "x"',
        b'"content_type": null', b'"by": 1', b'"by": null', b'"if_revision": 0', b'"if_revision": -1',
        b'"idempotency_key": "c/1"', b'"idempotency_key": ""', b'"prev": true', b'"create_revision": 1',
        b'"mod_revision": 2', b'"version": 3', b'"_end": true', b'"count": 1', b'"zap": 1',
    ]
)  # fmt: skip
_one_line = st.one_of(
    st.just(_PUT),
    st.lists(_members, min_size=1, max_size=4, unique=True).map(lambda m: b"{" + b", ".join(m) + b"}"),
    st.sampled_from(
        [
            b"{", b"}", b"{}", b"[]", b"1", b"null", b'{"key": "a"', b'"value": "b"}', _PUT + _PUT,
            b"{" + _PUT, _PUT + b"}", b" " + _PUT, _PUT + b" ", _PUT + b"\r", b"{" + _PUT + b"}",
            b'{"key": "\xff", "value": "1"}', _PUT + b"{", b'{"json": ' + _PUT,
            b'"key": "b", "value": "1"}', _PUT + b',' + _PUT,
        ]
    ),
)  # fmt: skip


@given(st.lists(_one_line, min_size=1, max_size=6))
def test_parsing_lines_in_bulk_equals_parsing_them_individually(lines: list[bytes]) -> None:
    def parse_one(line: bytes) -> object:
        try:
            return parse_line(line, DEFAULT_LIMITS)
        except RaftkvError as error:
            return (type(error), str(error))

    in_bulk = [
        (type(line), str(line)) if isinstance(line, RaftkvError) else line
        for line in parse_lines(lines, DEFAULT_LIMITS)
    ]
    assert in_bulk == [parse_one(line) for line in lines]


def test_plain_puts_are_decoded_in_one_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.api.rest.keyspace.batch_lines.parse_line", None)
    assert parse_lines([_PUT] * 3, DEFAULT_LIMITS) == [Line(Put(b"a", b"1"))] * 3


def test_the_limits_table_and_the_defaults_agree() -> None:
    assert all(getattr(Limits(), limit.name) == limit.default for limit in LIMITS)
    assert all(limit.minimum <= limit.default <= limit.maximum for limit in LIMITS)


def test_route_names_and_paths_are_unique() -> None:
    assert len({(route.method, route.template) for route in ROUTES}) == len(ROUTES)
    assert len({route.name for route in ROUTES}) == len(ROUTES)


@pytest.mark.parametrize("excluding", [{"prefix": "p"}, {"start": "l"}, {"end": "k"}])
@pytest.mark.parametrize("target", [None, "value", "lease"])
def test_a_key_is_rejected_only_beside_a_member_that_excludes_it(
    target: str | None, excluding: dict[str, str]
) -> None:
    def transaction(**keys: str) -> object:
        compare = {**keys, "target": target, "value": "1"}
        body = {"compare": [compare]} if target else {"success": [{"get": keys}]}
        return parse_transaction(json.dumps(body).encode(), Limits())

    assert transaction(key="k", prefix="", start="k", end="") == transaction(key="k")
    with pytest.raises(BadRequest, match="it would be ignored"):
        transaction(key="k", **excluding)


@pytest.mark.parametrize(
    ("counts", "harmless", "narrowing"),
    [
        ({"prefix": "p"}, {"end": "q"}, {"end": "p2"}),
        ({"prefix": "p"}, {"start": "p"}, {"start": "p1"}),
        ({"prefix": "p"}, {"start": "", "end": ""}, {"end_base64": "cP8="}),  # "p" and 0xFF
        ({"key": "k"}, {"prefix": "k", "start": "a", "end": "l"}, {"prefix": "p"}),
        ({"key": "k"}, {"end": "k0"}, {"end": "k"}),
        ({"key": "k"}, {"prefix_base64": "aw=="}, {"prefix_base64": "bA=="}),  # "k" and "l"
        ({"key": "k"}, {"start_base64": "aw=="}, {"start_base64": "bA=="}),
        ({"key": "k"}, {"end_base64": "bA=="}, {"end_base64": "aw=="}),
    ],
)
def test_a_delete_is_refused_if_it_would_ignore_a_bound(
    counts: dict[str, str], harmless: dict[str, str], narrowing: dict[str, str]
) -> None:
    def transaction(keys: dict[str, str]) -> object:
        body = {"failure": [{"txn": {"success": [{"delete": keys}]}}]}
        return parse_transaction(json.dumps(body).encode(), Limits())

    assert transaction(counts | harmless) == transaction(counts)
    with pytest.raises(BadRequest, match="it would be ignored"):
        transaction(counts | narrowing)
