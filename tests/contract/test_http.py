"""The HTTP API's contract, tested over real sockets. Set `CONTRACT_URL` to run it against a cluster."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import secrets
from urllib.parse import quote

import pytest

from raftkv.api.rest.keyspace.batch import PART_LINES_MAX
from raftkv.config.limits import LIMITS
from raftkv.config.settings import SETTINGS
from raftkv.service.kv_service import LONG_BYTES
from tests.contract.conftest import Node
from tests.contract.plain import Http, request

RESPONSE_HEADERS = ("raftkv-revision", "raftkv-served-by", "raftkv-leader", "raftkv-term", "request-id")


def path(key: str) -> str:
    return "/v1/kv/" + quote(key, safe="")


# --- Single keys -----------------------------------------------------------------------------------------


async def test_a_value_round_trips_with_its_content_type(http: Http, name: str) -> None:
    value = bytes(range(256)) * 40
    put = await http("PUT", path(name), value, {"Content-Type": "image/png"})
    assert put.status == 201
    revision = put.json["revision"]
    assert put.headers["etag"] == f'"{revision}"'
    response = await http("GET", path(name))
    assert (response.status, response.body, response.headers["content-type"]) == (200, value, "image/png")
    assert response.headers["etag"] == f'"{revision}"'
    assert response.headers["raftkv-consistency"] == "linearizable"
    assert all(header in response.headers for header in RESPONSE_HEADERS)


async def test_no_browser_or_proxy_may_store_a_read(http: Http, name: str) -> None:
    """Without this header a proxy may cache even a list or a 404 (RFC 9111 §4.2.2)."""
    await http("PUT", path(name), b"1")
    for target in (path(name), path(name) + "?format=json", path(name) + "/none", f"/v1/kv?prefix={name}"):
        assert (await http("GET", target)).headers["cache-control"] == "no-store"
    conditional = [("If-None-Match", (await http("GET", path(name))).headers["etag"])]
    unchanged = await http("GET", path(name), None, conditional)
    assert (unchanged.status, unchanged.headers["cache-control"]) == (304, "no-store")


async def test_a_second_put_replaces_the_value_and_increments_the_version(http: Http, name: str) -> None:
    first = (await http("PUT", path(name), b"1")).json["revision"]
    second = await http("PUT", path(name), b"2")
    assert second.status == 200
    envelope = (await http("GET", path(name) + "?format=json")).json
    assert envelope == {
        "key": name,
        "value": "2",
        "content_type": "application/octet-stream",
        "create_revision": first,
        "mod_revision": second.json["revision"],
        "version": 2,
    }


async def test_head_is_get_without_the_body(http: Http, name: str) -> None:
    await http("PUT", path(name), b"12345")
    head = await http("HEAD", path(name))
    assert (head.status, head.headers["content-length"], head.body) == (200, "5", b"")
    missing = await http("HEAD", path(name + "-absent"))
    assert (missing.status, missing.body) == (404, b"")


async def test_an_empty_value_keeps_its_content_type(http: Http, name: str) -> None:
    assert (await http("PUT", path(name), b"")).status == 201
    response = await http("GET", path(name))
    assert (response.status, response.body, response.headers["content-type"]) == (
        200,
        b"",
        "application/octet-stream",
    )
    await http("PUT", path(name), b"", {"Content-Type": "text/plain"})
    for method in ("GET", "HEAD"):
        assert (await http(method, path(name))).headers["content-type"] == "text/plain"
    empty = await http("GET", f"/v1/kv?prefix={name}/", headers={"Accept": "application/x-ndjson"})
    assert (empty.body, empty.headers["content-type"]) == (b"", "application/x-ndjson")


async def test_a_missing_key_returns_a_problem(http: Http, name: str) -> None:
    response = await http("GET", path(name))
    assert (response.status, response.json["code"]) == (404, "key_not_found")
    assert response.headers["content-type"] == "application/problem+json"
    assert response.json["request_id"] == response.headers["request-id"]


async def test_curls_default_content_type_is_ignored(http: Http, name: str) -> None:
    await http("PUT", path(name), b"a=b", {"Content-Type": "application/x-www-form-urlencoded"})
    assert (await http("GET", path(name))).headers["content-type"] == "application/octet-stream"


async def test_active_content_is_sandboxed(http: Http, name: str) -> None:
    await http("PUT", path(name), b"<script>", {"Content-Type": "text/html"})
    response = await http("GET", path(name))
    assert "sandbox" in response.headers["content-security-policy"]
    assert response.headers["x-content-type-options"] == "nosniff"


@pytest.mark.parametrize(
    ("raw", "key"),
    [
        ("a/b/c", "a/b/c"),
        ("/leading", "/leading"),
        ("a//b", "a//b"),
        ("a%2Fb", "a/b"),
        ("a%2fb", "a/b"),
        ("..", ".."),
        ("a/../b", "a/../b"),
        ("./a", "./a"),
        ("a/", "a/"),
        ("a%20b", "a b"),
        ("a+b", "a+b"),
        ("a%2Bb", "a+b"),
        ("%25", "%"),
        ("%2541", "%41"),
        ("%3F%23", "?#"),
        ("%00", "\0"),
        ("%C3%A9", "é"),
        ("%F0%9F%94%91", "🔑"),
        ("a;b=c,d@e:f!$&'()*~", "a;b=c,d@e:f!$&'()*~"),
    ],
)
async def test_the_key_is_the_percent_decoded_path_suffix(http: Http, name: str, raw: str, key: str) -> None:
    await http("PUT", f"/v1/kv/{name}/{raw}", b"v")
    envelope = (await http("GET", f"/v1/kv/{name}/{raw}?format=json")).json
    assert envelope["key"] == f"{name}/{key}"
    by_query = await http("GET", "/v1/kv?format=json&key=" + quote(f"{name}/{key}", safe=""))
    assert by_query.json == envelope


async def test_keys_are_not_path_normalized(http: Http, name: str) -> None:
    for raw in ("a/b", "a//b", "a/./b", "a/x/../b"):
        await http("PUT", f"/v1/kv/{name}/{raw}", raw.encode())
    for raw in ("a/b", "a//b", "a/./b", "a/x/../b"):
        assert (await http("GET", f"/v1/kv/{name}/{raw}")).body == raw.encode()


async def test_the_longest_key_fits_percent_encoded(http: Http, name: str) -> None:
    key = name + "é" * ((4096 - len(name)) // 2)
    assert (await http("PUT", path(key), b"v")).status == 201
    assert (await http("GET", path(key))).body == b"v"


async def test_every_key_operation_accepts_the_key_as_a_query_parameter(http: Http, name: str) -> None:
    target = f"/v1/kv?key={name}"
    assert (await http("PUT", target, b"5")).status == 201
    assert (await http("POST", target + "&op=incr", b"")).json["value"] == 6
    assert (await http("GET", target)).body == b"6"
    assert (await http("HEAD", target)).status == 200
    assert (await http("DELETE", target)).json["deleted"] == 1


async def test_an_absolute_form_target_is_accepted(http: Http, name: str) -> None:
    await http("PUT", path(name), b"v")
    assert (await http("GET", "http://elsewhere:1" + path(name))).body == b"v"


async def test_put_with_prev_returns_the_old_value(http: Http, name: str) -> None:
    first = (await http("PUT", path(name) + "?prev=true", b"\xff")).json
    assert first["prev"] is None
    second = (await http("PUT", path(name) + "?prev=true", b"2")).json
    assert base64.b64decode(second["prev"]["base64"]) == b"\xff"
    assert (await http("DELETE", path(name) + "?prev")).json["prev"]["value"] == "2"


async def test_delete_returns_the_count(http: Http, name: str) -> None:
    await http("PUT", path(name), b"v")
    assert (await http("DELETE", path(name))).json["deleted"] == 1
    repeated = await http("DELETE", path(name))
    assert (repeated.status, repeated.json["deleted"]) == (200, 0)


async def test_append_creates_and_extends(http: Http, name: str) -> None:
    assert (await http("POST", path(name) + "?op=append", b"ab")).json["length"] == 2
    assert (await http("POST", path(name) + "?op=append", b"c")).json["length"] == 3
    assert (await http("GET", path(name))).body == b"abc"


async def test_append_stops_at_the_value_limit(http: Http, name: str) -> None:
    await http("PUT", path(name), b"v" * (1 << 20))
    too_large = await http("POST", path(name) + "?op=append", b"x")
    assert (too_large.status, too_large.json["code"], too_large.json["outcome"]) == (
        413,
        "value_too_large",
        "not_applied",
    )
    assert too_large.json["size"] == (1 << 20) + 1


async def test_incr_counts_and_rejects_non_numbers(http: Http, name: str) -> None:
    assert (await http("POST", path(name) + "?op=incr", b"")).json["value"] == 1
    assert (await http("POST", path(name) + "?op=incr&by=-5", b"")).json["value"] == -4
    await http("PUT", path(name), b"four")
    refused = await http("POST", path(name) + "?op=incr", b"")
    assert (refused.status, refused.json["code"], refused.json["outcome"]) == (
        409,
        "not_a_number",
        "not_applied",
    )


# --- conditions ------------------------------------------------------------------------------------------


async def test_if_none_match_star_creates_once(http: Http, name: str) -> None:
    assert (await http("PUT", path(name), b"1", {"If-None-Match": "*"})).status == 201
    second = await http("PUT", path(name), b"2", {"If-None-Match": "*"})
    assert (second.status, second.json["code"], second.json["outcome"]) == (
        412,
        "precondition_failed",
        "not_applied",
    )
    assert second.headers["etag"] == f'"{second.json["current"]}"'
    assert (await http("GET", path(name))).body == b"1"


async def test_if_match_overwrites_only_the_given_revision(http: Http, name: str) -> None:
    etag = (await http("PUT", path(name), b"1")).headers["etag"]
    assert (await http("PUT", path(name), b"2", {"If-Match": etag})).status == 200
    assert (await http("PUT", path(name), b"3", {"If-Match": etag})).status == 412
    assert (await http("DELETE", path(name), None, {"If-Match": etag})).status == 412
    assert (await http("POST", path(name) + "?op=append", b"x", {"If-Match": etag})).status == 412
    assert (await http("GET", path(name))).body == b"2"


async def test_if_match_star_requires_the_key_to_exist(http: Http, name: str) -> None:
    absent = await http("PUT", path(name), b"1", {"If-Match": "*"})
    assert (absent.status, absent.json["current"]) == (412, 0)
    assert "etag" not in absent.headers
    await http("PUT", path(name), b"1")
    assert (await http("PUT", path(name), b"2", {"If-Match": "*"})).status == 200


async def test_if_match_takes_a_list(http: Http, name: str) -> None:
    etag = (await http("PUT", path(name), b"1")).headers["etag"]
    assert (await http("PUT", path(name), b"2", {"If-Match": f'"999999999", {etag}'})).status == 200
    assert (await http("PUT", path(name), b"3", {"If-Match": f'"999999999", {etag}'})).status == 412


async def test_a_keyed_write_with_a_list_of_etags_is_replayed(http: Http, name: str) -> None:
    etag = (await http("PUT", path(name), b"1")).headers["etag"]
    headers = {"If-Match": f'"999999999", {etag}', "Idempotency-Key": name}
    first = await http("PUT", path(name), b"2", headers)
    repeated = await http("PUT", path(name), b"2", headers)
    assert (first.status, repeated.status) == (200, 200)
    assert repeated.json == first.json
    assert repeated.headers["raftkv-replayed"] == "true"


async def test_if_revision_is_equivalent_to_if_match(http: Http, name: str) -> None:
    assert (await http("PUT", path(name) + "?if_revision=5", b"1")).status == 412
    created = await http("PUT", path(name) + "?if_revision=0", b"1")
    assert created.status == 201
    assert (await http("PUT", path(name) + "?if_revision=0", b"2")).status == 412
    assert (await http("DELETE", path(name) + f"?if_revision={created.json['revision']}")).status == 200


async def test_if_none_match_returns_304_for_weak_and_listed_etags(http: Http, name: str) -> None:
    etag = (await http("PUT", path(name), b"1")).headers["etag"]
    for value in (etag, f"W/{etag}", f'"x", {etag}', "*"):
        response = await http("GET", path(name), None, {"If-None-Match": value})
        assert (response.status, response.body, response.headers["etag"]) == (304, b"", etag)
        assert all(header in response.headers for header in RESPONSE_HEADERS)
    assert (await http("GET", path(name), None, {"If-None-Match": '"1x"'})).status == 200


async def test_if_match_applies_to_reads(http: Http, name: str) -> None:
    etag = (await http("PUT", path(name), b"1")).headers["etag"]
    assert (await http("GET", path(name), None, {"If-Match": etag})).status == 200
    assert (await http("GET", path(name), None, {"If-Match": '"999999999"'})).status == 412


# --- Ranges ----------------------------------------------------------------------------------------------


@pytest.fixture
async def sample_keys(http: Http, name: str) -> list[str]:
    keys = [f"{name}/{letter}/{number}" for letter in "abc" for number in range(5)]
    for key in keys:
        assert (await http("PUT", path(key), key.encode())).status == 201
    return keys


async def test_a_prefix_is_listed_in_key_order(http: Http, name: str, sample_keys: list[str]) -> None:
    page = (await http("GET", f"/v1/kv?prefix={name}/")).json
    assert [item["key"] for item in page["items"]] == sample_keys
    assert page["items"][0]["value"] == sample_keys[0]
    assert page["next_cursor"] is None
    assert page["revision"] >= page["items"][-1]["mod_revision"]


async def test_a_cursor_returns_the_next_page(http: Http, name: str, sample_keys: list[str]) -> None:
    listed, cursor = [], None
    for _ in range(10):
        target = f"/v1/kv?prefix={name}/&limit=4" + (f"&cursor={cursor}" if cursor else "")
        page = (await http("GET", target)).json
        assert len(page["items"]) <= 4
        listed += [item["key"] for item in page["items"]]
        cursor = page["next_cursor"]
        if cursor is None:
            break
    assert listed == sample_keys


async def test_a_full_last_page_has_no_cursor(http: Http, name: str, sample_keys: list[str]) -> None:
    assert (await http("GET", f"/v1/kv?prefix={name}/&limit={len(sample_keys)}")).json["next_cursor"] is None


async def test_a_cursor_is_valid_only_for_its_range(http: Http, name: str, sample_keys: list[str]) -> None:
    cursor = (await http("GET", f"/v1/kv?prefix={name}/&limit=2")).json["next_cursor"]
    other = await http("GET", f"/v1/kv?prefix={name}/a&limit=2&cursor={cursor}")
    assert (other.status, other.json["code"]) == (400, "bad_request")


async def test_start_and_end_bound_the_range(http: Http, name: str, sample_keys: list[str]) -> None:
    page = (await http("GET", f"/v1/kv?prefix={name}/&start={name}/a/3&end={name}/b/2")).json
    assert [item["key"][len(name) :] for item in page["items"]] == ["/a/3", "/a/4", "/b/0", "/b/1"]


async def test_empty_bounds_are_ignored(http: Http, name: str, sample_keys: list[str]) -> None:
    page = (await http("GET", f"/v1/kv?prefix={name}/&start=&end=&delimiter=")).json
    assert len(page["items"]) == len(sample_keys)


async def test_keys_only_leaves_values_out(http: Http, name: str, sample_keys: list[str]) -> None:
    body = json.dumps({"success": [{"get": {"prefix": f"{name}/", "keys_only": True}}]}).encode()
    (nested,) = (await http("POST", "/v1/txn", body)).json["responses"]
    listed = (await http("GET", f"/v1/kv?prefix={name}/&keys_only")).json
    for item in (listed["items"][0], nested["items"][0]):
        assert "value" not in item
        assert (item["key"], item["version"]) == (sample_keys[0], 1)


async def test_a_delimiter_groups_keys(http: Http, name: str, sample_keys: list[str]) -> None:
    await http("PUT", path(f"{name}/plain"), b"v")
    page = (await http("GET", f"/v1/kv?prefix={name}/&delimiter=/")).json
    assert page["prefixes"] == [f"{name}/{letter}/" for letter in "abc"]
    assert [item["key"] for item in page["items"]] == [f"{name}/plain"]
    first = (await http("GET", f"/v1/kv?prefix={name}/&delimiter=/&limit=2")).json
    rest = (
        await http("GET", f"/v1/kv?prefix={name}/&delimiter=/&limit=2&cursor={first['next_cursor']}")
    ).json
    assert first["prefixes"] + rest["prefixes"] == page["prefixes"]
    assert rest["next_cursor"] is None


async def test_ndjson_has_one_item_per_line(http: Http, name: str, sample_keys: list[str]) -> None:
    reply = await http("GET", f"/v1/kv?prefix={name}/&limit=10", None, {"Accept": "application/x-ndjson"})
    assert reply.headers["content-type"] == "application/x-ndjson"
    assert [line["key"] for line in reply.lines[:-1]] == sample_keys[:10]
    assert reply.lines[-1] == {"next_cursor": reply.headers["raftkv-next-cursor"]}


async def test_long_and_short_lists_have_the_same_format(
    http: Http, name: str, sample_keys: list[str]
) -> None:
    """A long list is streamed."""
    values = {f"{name}/{number:02}": f"{number}" * 20_000 for number in range(40)}
    for key, value in values.items():
        await http("PUT", path(key), value.encode())
    target = f"/v1/kv?prefix={name}/&delimiter=/&limit=42"
    page = (await http("GET", target)).json
    assert {item["key"]: item["value"] for item in page["items"]} == values
    assert page["prefixes"] == [f"{name}/a/", f"{name}/b/"]
    assert page["next_cursor"]
    assert page["revision"] >= page["items"][-1]["mod_revision"]
    reply = await http("GET", target, None, {"Accept": "application/x-ndjson"})
    assert reply.lines[:40] == page["items"]
    assert reply.lines[40:] == [{"prefix": prefix} for prefix in page["prefixes"]] + [
        {"next_cursor": reply.headers["raftkv-next-cursor"]}
    ]


async def test_a_prefix_is_deleted_in_batches(http: Http, name: str, sample_keys: list[str]) -> None:
    first = (await http("DELETE", f"/v1/kv?prefix={name}/&limit=10")).json
    assert (first["deleted"], first["more"]) == (10, True)
    second = (await http("DELETE", f"/v1/kv?prefix={name}/")).json
    assert (second["deleted"], second["more"]) == (5, False)
    assert (await http("GET", f"/v1/kv?prefix={name}/")).json["items"] == []


async def transact(http: Http, **body: object) -> dict[str, object]:
    reply = await http("POST", "/v1/txn", json.dumps(body).encode(), {"Content-Type": "application/json"})
    assert reply.status == 200, reply.body
    parsed: dict[str, object] = reply.json
    return parsed


async def test_a_transaction_runs_one_branch(http: Http, name: str) -> None:
    compare = [{"key": name, "target": "exists", "op": "==", "value": False}]
    success = [
        {"put": {"key": name, "value": "1"}},
        {"incr": {"key": name, "by": 4}},
        {"append": {"key": name, "value": "0"}},
        {"get": {"key": name}},
        {"get": {"key": name + "-absent"}},
        {"delete": {"key": name + "-absent"}},
    ]
    failure = [{"put": {"key": name, "base64": "/w==", "prev": True}}]
    first = await transact(http, compare=compare, success=success, failure=failure)
    revision = first["revision"]
    assert first == {
        "succeeded": True,
        "revision": revision,
        "responses": [
            {"revision": revision},
            {"revision": revision, "value": 5},
            {"revision": revision, "length": 2},
            {
                "key": name,
                "value": "50",
                "content_type": "application/octet-stream",
                "create_revision": revision,
                "mod_revision": revision,
                "version": 3,
            },
            None,
            {"revision": revision, "deleted": 0},
        ],
    }
    second = await transact(http, compare=compare, success=success, failure=failure)
    assert second["succeeded"] is False
    assert second["responses"][0]["prev"]["value"] == "50"  # type: ignore[index]


async def test_all_comparison_targets_are_supported(http: Http, name: str) -> None:
    revision = (await http("PUT", path(name), b"b")).json["revision"]
    true_cases = [
        ("value", "==", "b"), ("value", "!=", "a"), ("value", "<", "c"), ("value", ">", "a"),
        ("mod_revision", "==", revision), ("create_revision", "<", revision + 1), ("version", ">", 0),
        ("exists", "==", True), ("exists", "!=", False),
    ]  # fmt: skip
    compare = [{"key": name, "target": t, "op": op, "value": v} for t, op, v in true_cases]
    assert (await transact(http, compare=compare))["succeeded"] is True
    for comparison in compare:
        opposite = {"==": "!=", "!=": "==", "<": ">", ">": "<"}[str(comparison["op"])]
        assert (await transact(http, compare=[{**comparison, "op": opposite}]))["succeeded"] is False


async def test_a_failing_operation_rolls_back_the_transaction(http: Http, name: str) -> None:
    await http("PUT", path(name), b"text")
    body = {"success": [{"put": {"key": name + "-other", "value": "1"}}, {"incr": {"key": name}}]}
    reply = await http("POST", "/v1/txn", json.dumps(body).encode())
    assert (reply.status, reply.json["code"], reply.json["outcome"]) == (409, "not_a_number", "not_applied")
    assert (await http("GET", path(name + "-other"))).status == 404


async def test_a_json_document_is_stored_verbatim(http: Http, name: str) -> None:
    await http(
        "POST", "/v1/txn", b'{"success": [{"put": {"key": "%b", "json": {"a":  [1,2.50]}}}]}' % name.encode()
    )
    response = await http("GET", path(name))
    assert (response.body, response.headers["content-type"]) == (b'{"a":  [1,2.50]}', "application/json")


# --- batch and export ------------------------------------------------------------------------------------


async def batch(http: Http, *lines: object, headers: dict[str, str] | None = None) -> list[dict[str, object]]:
    body = b"".join(json.dumps(line).encode() + b"\n" for line in lines)
    reply = await http("POST", "/v1/batch", body, {"Content-Type": "application/x-ndjson", **(headers or {})})
    assert reply.status == 200, reply.body
    assert reply.ended
    parsed: list[dict[str, object]] = reply.lines
    return parsed


async def test_batch_results_are_in_line_order(http: Http, name: str) -> None:
    results = await batch(
        http,
        {"op": "put", "key": name, "value": "5"},
        {"op": "put", "key": name, "value": "6"},
        {"op": "incr", "key": name},
        {"op": "append", "key": name, "value": "0"},
        {"op": "get", "key": name},
        {"op": "put", "key": name, "value": "x", "if_revision": 0},
        {"op": "zap", "key": name},
        {"op": "delete", "key": name},
        {"op": "get", "key": name},
        {"op": "incr", "key": ""},
        {"op": "put", "key": name, "base64": "/w=="},
        {"op": "incr", "key": name},
    )
    assert [result["status"] for result in results] == [
        201,
        200,
        200,
        200,
        200,
        412,
        400,
        200,
        404,
        400,
        201,
        409,
    ]
    assert results[2]["value"] == 7
    assert results[4]["value"] == "70"
    for result, code in [
        (5, "precondition_failed"),
        (6, "bad_request"),
        (8, "key_not_found"),
        (11, "not_a_number"),
    ]:
        assert results[result]["code"] == code
        assert results[result]["outcome"] == "not_applied"
        assert results[result]["detail"]


async def test_a_batch_returns_a_result_before_the_next_line_is_sent(http: Http, name: str) -> None:
    """A client may therefore wait for each result."""
    async with http.connect() as connection:
        headers = [*http.headers, ("Transfer-Encoding", "chunked")]
        connection.send(request("POST", "/v1/batch", headers))
        for number in range(3):
            line = json.dumps({"op": "incr", "key": name}).encode() + b"\n"
            connection.send(b"%x\r\n%b\r\n" % (len(line), line))
            if number == 0:
                status, response_headers = await asyncio.wait_for(connection._head(), 20)
                assert (status, response_headers["transfer-encoding"]) == (200, "chunked")
            size = int(await asyncio.wait_for(connection.reader.readuntil(b"\r\n"), 20), 16)
            response = json.loads(await connection.reader.readexactly(size))
            await connection.reader.readexactly(2)
            assert response["value"] == number + 1
        connection.send(b"0\r\n\r\n")
        assert await asyncio.wait_for(connection.reader.readuntil(b"\r\n"), 20) == b"0\r\n"


async def test_a_large_batch_keeps_its_order(http: Http, name: str) -> None:
    lines = [{"op": "append", "key": name, "value": f"{number},"} for number in range(1500)]
    results = await batch(http, *lines)
    assert {result["status"] for result in results} == {200}
    assert (await http("GET", path(name))).body == b"".join(b"%d," % number for number in range(1500))


async def test_lines_with_idempotency_keys_are_applied_once(http: Http, name: str) -> None:
    line = {"op": "incr", "key": name, "idempotency_key": name + "/1"}
    first, second = await batch(http, line, {"op": "get", "key": name})
    assert (first["value"], second["value"]) == (1, "1")
    (repeated,) = await batch(http, line)
    assert repeated == {**first, "replayed": True}


async def test_a_batch_level_key_makes_the_batch_idempotent(http: Http, name: str) -> None:
    lines = [{"op": "incr", "key": name}] * 5
    first = await batch(http, *lines, headers={"Idempotency-Key": name})
    repeated = await batch(http, *lines, headers={"Idempotency-Key": name})
    assert [result["value"] for result in first] == [1, 2, 3, 4, 5]
    assert repeated == [{**result, "replayed": True} for result in first]


async def test_each_line_of_a_long_batch_has_a_distinct_idempotency_key(http: Http, name: str) -> None:
    """Line numbers continue across the parts into which the batch is split."""
    lines: list[object] = [{"op": "incr", "key": name}] * (2 * PART_LINES_MAX + 10)
    lines[PART_LINES_MAX - 5] = {"op": "get", "key": name}
    first = await batch(http, *lines, headers={"Idempotency-Key": name})
    assert not any("replayed" in result for result in first)
    assert first[-1]["value"] == len(lines) - 1
    repeated = await batch(http, *lines, headers={"Idempotency-Key": name})
    assert [result["value"] for result in repeated[-20:]] == [result["value"] for result in first[-20:]]


async def test_a_line_whose_key_is_in_flight_is_reported(http: Http, name: str) -> None:
    """Lines that cannot run concurrently are serialized and keep their order."""
    line = {"op": "incr", "key": name, "idempotency_key": name + "/1"}
    other = {"op": "incr", "key": name, "by": 2, "idempotency_key": name + "/1"}
    results = await batch(http, {"op": "incr", "key": name}, line, line, other, {"op": "incr", "key": name})
    assert [result.get("value") for result in results] == [1, 2, None, None, 3]
    assert [(result["status"], result.get("code")) for result in results[2:4]] == [
        (409, "in_flight"),
        (422, "idempotency_mismatch"),
    ]


async def test_an_invalid_line_does_not_affect_others(http: Http, name: str) -> None:
    lines: list[object] = [{"op": "put", "key": name, "value": f"{number}"} for number in range(700)]
    lines[300] = {"op": "put", "key": name, "value": "x", "if_revision": 1}
    lines[301] = {"op": "put", "key": name}
    lines[600] = {"op": "get", "key": name}
    results = await batch(http, *lines)
    assert [result["status"] for result in results] == [201] + [200] * 299 + [412, 400] + [200] * 398
    assert results[600]["value"] == "599"
    assert (await http("GET", path(name))).body == b"699"


async def test_a_truncated_batch_applies_the_lines_received(node: Node, name: str) -> None:
    http = node.http
    line = json.dumps({"op": "incr", "key": name}).encode() + b"\n"
    raw = request("POST", "/v1/batch", [*http.headers, ("Content-Length", "1000")], None) + line
    reply = await http.raw(raw, half_close=True)
    assert not reply.ended
    assert [result["status"] for result in reply.lines] == [200, 400]
    assert (await http("GET", path(name))).body == b"1"


async def test_an_export_can_be_imported_as_a_batch(http: Http, name: str, sample_keys: list[str]) -> None:
    await http("PUT", path(name + "/bytes"), b"\xff\x00", {"Content-Type": "x/y"})
    exported = await http("GET", f"/v1/export?prefix={name}/")
    assert (await http("DELETE", f"/v1/kv?prefix={name}/")).json["deleted"] == len(sample_keys) + 1
    imported = await http("POST", "/v1/batch", exported.body)
    assert [line["status"] for line in imported.lines] == [201] * (len(sample_keys) + 1) + [200]
    response = await http("GET", path(name + "/bytes"))
    assert (response.body, response.headers["content-type"]) == (b"\xff\x00", "x/y")


async def test_an_export_ends_with_its_checksum(http: Http, name: str, sample_keys: list[str]) -> None:
    reply = await http("GET", f"/v1/export?prefix={name}/")
    *items, end = reply.body.splitlines(keepends=True)
    last = json.loads(end)
    assert [json.loads(item)["key"] for item in items] == sample_keys
    assert (last["_end"], last["count"]) == (True, len(sample_keys))
    assert last["sha256"] == hashlib.sha256(b"".join(items)).hexdigest()
    assert last["revision"] >= 1


# --- Idempotency keys ------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", ["{}", "{}/1", "any words of {}!"])
async def test_a_repeated_request_gets_the_original_response(http: Http, name: str, form: str) -> None:
    headers = {"Idempotency-Key": form.format(name)}
    first = await http("POST", path(name) + "?op=incr", b"", headers)
    repeated = await http("POST", path(name) + "?op=incr", b"", headers)
    assert first.json == repeated.json
    assert "raftkv-replayed" not in first.headers
    assert repeated.headers["raftkv-replayed"] == "true"
    assert (await http("GET", path(name))).body == b"1"


async def test_an_error_reports_whether_it_came_from_the_state_machine(http: Http, name: str) -> None:
    """Such an error holds for every attempt with the key. Others say nothing about earlier attempts."""
    target = f"/v1/kv/{name}"
    await http("PUT", target, b"x" * (1 << 20))
    settled = [
        await http("PUT", target, b"v", {"If-Match": '"1000000"'}),
        await http("POST", target + "?op=incr"),
        await http("POST", target + "?op=append", b"v"),
    ]
    others = [
        await http("PUT", target, b"x" * ((1 << 20) + 1)),
        await http("PUT", target + "?if_revision=x", b"v"),
    ]
    assert [(reply.status, reply.json.get("settled")) for reply in settled] == [
        (412, True),
        (409, True),
        (413, True),
    ]
    assert [(reply.status, reply.json.get("settled")) for reply in others] == [(413, None), (400, None)]
    lines = b"".join(
        b'{"op": "%b", "key": "%b", "value": "v"}\n' % (op, name.encode()) for op in (b"append", b"incr")
    )
    batch = await http("POST", "/v1/batch", lines)
    assert [line.get("settled") for line in batch.lines] == [True, None]


async def test_an_error_is_replayed_too(http: Http, name: str) -> None:
    headers = {"Idempotency-Key": name, "If-Match": '"999999999"'}
    assert (await http("PUT", path(name), b"1", headers)).status == 412
    repeated = await http("PUT", path(name), b"1", headers)
    assert (repeated.status, repeated.headers["raftkv-replayed"]) == (412, "true")


@pytest.mark.parametrize(
    ("method", "suffix", "body", "headers"),
    [
        ("PUT", "", b"2", {}),
        ("PUT", "", b"1", {"Content-Type": "x/y"}),
        ("PUT", "", b"1", {"If-Match": "*"}),
        ("PUT", "?prev=true", b"1", {}),
        ("PUT", "-other", b"1", {}),
        ("POST", "?op=append", b"1", {}),
        ("DELETE", "", None, {}),
    ],
)
async def test_reusing_an_idempotency_key_for_a_different_request_is_rejected(
    http: Http, name: str, method: str, suffix: str, body: bytes | None, headers: dict[str, str]
) -> None:
    assert (await http("PUT", path(name), b"1", {"Idempotency-Key": name})).status == 201
    other = await http(method, path(name) + suffix, body, {"Idempotency-Key": name, **headers})
    assert (other.status, other.json["code"], other.json["outcome"]) == (
        422,
        "idempotency_mismatch",
        "not_applied",
    )


async def test_a_sequence_number_below_the_window_is_rejected(http: Http, name: str) -> None:
    sequence = secrets.token_hex(8)
    for key in (f"{sequence}/1", f"{sequence}/5000", f"{name}/5000", f"{name}/2"):
        assert (await http("PUT", path(name), b"v", {"Idempotency-Key": key})).status in (200, 201)
    expired = await http("PUT", path(name), b"v", {"Idempotency-Key": f"{sequence}/2"})
    assert (expired.status, expired.json["code"], expired.json["outcome"]) == (
        422,
        "idempotency_expired",
        "unknown",
    )
    assert "3977" in expired.json["detail"]


# --- Read consistency ------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, LONG_BYTES + 1])
async def test_stale_reads_report_their_staleness(http: Http, name: str, size: int) -> None:
    revision = (await http("PUT", path(name), b"v" * size)).json["revision"]
    response = await http("GET", path(name) + f"?consistency=stale&min_revision={revision}")
    assert len(response.body) == size
    assert response.headers["raftkv-consistency"] == "stale"
    assert int(response.headers["raftkv-applied-revision"]) >= revision


async def test_a_future_min_revision_times_out_as_not_ready(http: Http, name: str) -> None:
    response = await http("GET", path(name) + "?min_revision=999999999&timeout=50ms")
    assert (response.status, response.json["code"]) == (503, "not_ready")
    assert "999999999" in response.json["detail"]
    assert response.headers["retry-after"]


# --- Node endpoints --------------------------------------------------------------------------------------


async def test_status_has_the_documented_fields(http: Http) -> None:
    status = (await http("GET", "/v1/status")).json
    for field in (
        "name",
        "cluster_id",
        "role",
        "term",
        "leader",
        "commit_index",
        "applied_index",
        "revision",
        "keys",
        "bytes",
        "journal",
        "snapshot",
        "version",
        "peers",
        "acknowledged_means",
        "build",
    ):
        assert field in status
    assert status["role"] in ("leader", "follower", "candidate", "learner")


async def test_limits_lists_every_limit_with_its_flag(http: Http) -> None:
    rows = (await http("GET", "/v1/limits")).json["limits"]
    assert [row["name"] for row in rows] == [limit.name for limit in LIMITS]
    assert {row["flag"] for row in rows} <= {setting.flag for setting in SETTINGS}
    assert all(isinstance(row["value"], int) and row["unit"] and row["help"] for row in rows)


async def test_cluster_reports_members_and_fault_tolerance(http: Http) -> None:
    cluster = (await http("GET", "/v1/cluster")).json
    assert cluster["quorum"] == len(cluster["members"]) // 2 + 1
    assert cluster["failures_tolerated"] == cluster["reachable"] - cluster["quorum"]
    for member in cluster["members"]:
        assert {"name", "peer", "client_url", "role", "match_index", "lag", "reachable"} <= member.keys()


@pytest.mark.parametrize("probe", ["/livez", "/readyz", "/startupz"])
async def test_probes_respond(http: Http, probe: str) -> None:
    assert (await http("GET", probe)).json == {"status": "ok"}
    verbose = (await http("GET", probe + "?verbose")).json
    assert all(check["ok"] for check in verbose["checks"])


async def test_creating_a_snapshot_starts_an_operation(http: Http, name: str) -> None:
    await http("PUT", path(name), b"v")
    started = await http("POST", "/v1/snapshots", b"")
    assert started.status == 202
    async with asyncio.timeout(20):
        while (operation := (await http("GET", started.headers["location"])).json)["state"] == "running":
            pass
        assert (operation["state"], operation["progress"]) == ("done", 1.0)
        while operation["result"] not in (await http("GET", "/v1/snapshots")).json["snapshots"]:
            pass
    assert {"id", "index", "term", "revision", "time", "bytes"} <= operation["result"].keys()


async def test_metrics_count_by_template_and_never_by_key(http: Http, name: str) -> None:
    await http("PUT", path(name), b"v")
    reply = await http("GET", "/metrics")
    text = reply.body.decode()
    assert reply.headers["content-type"].startswith("text/plain")
    assert 'raftkv_http_requests_total{method="PUT",route="/v1/kv/{key}",status="201"}' in text
    assert name not in text
    samples = [line for line in text.splitlines() if not line.startswith("#")]
    assert all(line.startswith(("raftkv_", "etcd_", "grpc_server_", "process_")) for line in samples)


async def test_the_docs_page_is_self_contained(http: Http) -> None:
    reply = await http("GET", "/docs")
    page = reply.body.decode()
    assert reply.headers["content-type"].startswith("text/html")
    assert "default-src 'none'" in reply.headers["content-security-policy"]
    for word in ("http://", "https://", "src=", "@import", "url("):
        assert word not in page


# --- connections -----------------------------------------------------------------------------------------


async def test_the_request_id_is_echoed(http: Http, name: str) -> None:
    response = await http("GET", path(name), None, {"Request-Id": "mine-4711"})
    assert response.headers["request-id"] == "mine-4711"
    assert response.json["request_id"] == "mine-4711"
    first, second = await http("GET", "/livez"), await http("GET", "/livez")
    assert first.headers["request-id"] != second.headers["request-id"]


async def test_pipelined_responses_are_in_order(http: Http, name: str) -> None:
    async with http.connect() as connection:
        put = request("PUT", path(name), [*http.headers], b"v" * 3000)
        connection.send(
            put + request("GET", path(name)) + request("GET", "/v1/nothing") + request("GET", "/livez")
        )
        replies = [await connection.reply() for _ in range(4)]
        assert [reply.status for reply in replies] == [201, 200, 404, 200]
        assert replies[1].body == b"v" * 3000


async def test_a_hundred_pipelined_requests_in_one_write(http: Http, name: str) -> None:
    async with http.connect() as connection:
        append = request("POST", path(name) + "?op=append", [*http.headers], b"0123456789")
        connection.send(append * 100)
        lengths = [(await connection.reply()).json["length"] for _ in range(100)]
        assert lengths == [10 * number for number in range(1, 101)]


async def test_a_request_may_arrive_byte_by_byte(http: Http, name: str) -> None:
    async with http.connect() as connection:
        for data in (request("PUT", path(name), [*http.headers], b"abc"), request("GET", path(name))):
            for byte in data:
                connection.send(bytes((byte,)))
                await connection.writer.drain()
            assert (await connection.reply()).status in (200, 201)


async def test_a_request_may_follow_a_chunked_body(http: Http, name: str) -> None:
    async with http.connect() as connection:
        head = request("PUT", path(name), [*http.headers, ("Transfer-Encoding", "chunked")])
        body = b"3\r\nabc\r\n4;ext=1\r\ndefg\r\n0\r\n\r\n"
        connection.send(head + body + request("GET", path(name)) + head + body)
        replies = [await connection.reply() for _ in range(3)]
        assert [reply.status for reply in replies] == [201, 200, 200]
        assert replies[1].body == b"abcdefg"


async def test_http_1_0_is_served_and_closed(http: Http, name: str) -> None:
    await http("PUT", path(name), b"v")
    async with http.connect() as connection:
        connection.send(f"GET {path(name)} HTTP/1.0\r\n\r\n".encode())
        reply = await connection.reply()
        assert (reply.body, reply.headers["connection"]) == (b"v", "close")
        assert await connection.closed()


async def test_a_half_closed_client_gets_its_responses(http: Http, name: str) -> None:
    async with http.connect() as connection:
        put = request("PUT", path(name), [*http.headers], b"v")
        connection.send(put + request("GET", path(name)))
        connection.end()
        assert (await connection.reply()).status == 201
        assert (await connection.reply()).body == b"v"
        assert await connection.closed()


async def test_100_continue_is_sent_before_the_body(http: Http, name: str) -> None:
    async with http.connect() as connection:
        connection.send(request("PUT", path(name), [*http.headers, ("Expect", "100-continue")], b"v")[:-1])
        assert (
            await asyncio.wait_for(connection.reader.readuntil(b"\r\n\r\n"), 20)
            == b"HTTP/1.1 100 Continue\r\n\r\n"
        )
        connection.send(b"v")
        assert (await connection.reply()).status == 201


async def test_a_batch_gets_100_continue_before_its_response(http: Http, name: str) -> None:
    """A 100 inside the response would corrupt it, and curl waits for one before sending a large file."""
    line = json.dumps({"key": name, "value": "v"}).encode()
    headers = [*http.headers, ("Expect", "100-continue"), ("Content-Length", str(len(line)))]
    async with http.connect() as connection:
        connection.send(request("POST", "/v1/batch", headers))
        head = await asyncio.wait_for(connection.reader.readuntil(b"\r\n\r\n"), 20)
        assert head == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.send(line)
        assert [line["status"] for line in (await connection.reply()).lines] == [201]


async def test_expect_100_continue_with_an_oversized_body_is_rejected_immediately(
    http: Http, name: str
) -> None:
    async with http.connect() as connection:
        headers = [*http.headers, ("Expect", "100-continue"), ("Content-Length", "2000000")]
        connection.send(request("PUT", path(name), headers))
        reply = await connection.reply()
        assert (reply.status, reply.continued, reply.json["code"]) == (413, False, "value_too_large")


async def test_an_unsupported_upgrade_is_ignored(http: Http, name: str) -> None:
    """Java's client requests h2c with its first request of any kind."""
    headers = [
        *http.headers,
        ("Connection", "Upgrade, HTTP2-Settings"),
        ("Upgrade", "h2c"),
        ("HTTP2-Settings", "AA"),
    ]
    reply = await http.raw(request("PUT", path(name), headers, b"value"))
    assert reply.status == 201
    assert (await http("GET", path(name))).body == b"value"
