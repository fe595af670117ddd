"""Range and If-Range on ordinary values. `test_large_values.py` covers large ones."""

import pytest

from tests.contract.http2 import Client

VALUE = b"0123456789"


@pytest.mark.parametrize(
    ("header", "content_range", "body"),
    [
        ("bytes=0-0", "0-0", b"0"),
        ("bytes=2-4", "2-4", b"234"),
        ("BYTES=7-", "7-9", b"789"),
        ("bytes=8-99", "8-9", b"89"),
        ("bytes=-2", "8-9", b"89"),
        ("bytes=-99", "0-9", VALUE),
    ],
)
async def test_a_range_request_returns_the_requested_bytes(http, name, header, content_range, body):
    await http("PUT", f"/v1/kv/{name}", VALUE)
    reply = await http("GET", f"/v1/kv/{name}", headers={"Range": header})
    assert (reply.status, reply.headers["content-range"], reply.body) == (
        206,
        f"bytes {content_range}/10",
        body,
    )


@pytest.mark.parametrize("header", ["bytes=10-", "bytes=10-20", "bytes=-0", "bytes=" + "9" * 20 + "-"])
async def test_an_unsatisfiable_range_returns_416(http, name, header):
    await http("PUT", f"/v1/kv/{name}", VALUE)
    reply = await http("GET", f"/v1/kv/{name}", headers={"Range": header})
    assert (reply.status, reply.json["code"]) == (416, "range_not_satisfiable")
    assert reply.headers["content-range"] == "bytes */10"


@pytest.mark.parametrize(
    "ranges", [["bytes=4-2"], ["bytes=-"], ["lines=1-2"], ["bytes=0-1,4-5"], ["bytes=0-1"] * 2, ["bytes=é-"]]
)
async def test_unsupported_ranges_are_ignored(http, name, ranges):
    await http("PUT", f"/v1/kv/{name}", VALUE)
    reply = await http("GET", f"/v1/kv/{name}", headers=[("Range", value) for value in ranges])
    assert (reply.status, reply.body) == (200, VALUE)


async def test_a_range_applies_only_to_a_get_of_raw_bytes(http, name):
    headers = {"Range": "bytes=0-1"}
    assert (await http("PUT", f"/v1/kv/{name}", VALUE, headers)).status == 201
    assert (await http("HEAD", f"/v1/kv/{name}", headers=headers)).headers["content-length"] == "10"
    assert (await http("GET", f"/v1/kv/{name}?format=json", headers=headers)).json["value"] == VALUE.decode()


async def test_if_range_returns_the_whole_value_after_a_change(http, name):
    etag = (await http("PUT", f"/v1/kv/{name}", VALUE)).headers["etag"]
    headers = {"Range": "bytes=5-", "If-Range": etag}
    assert (await http("GET", f"/v1/kv/{name}", headers=headers)).body == b"56789"
    assert (await http("GET", f"/v1/kv/{name}", headers=headers | {"If-Range": f"W/{etag}"})).status == 200
    await http("PUT", f"/v1/kv/{name}", b"another value")
    assert (await http("GET", f"/v1/kv/{name}", headers=headers)).body == b"another value"


async def test_rejected_http2_bodies_do_not_exhaust_the_connection_window(node):
    head = [(":method", "PUT"), (":scheme", "http"), (":path", "/v1/kv/a"), (":authority", "test")]
    async with Client("127.0.0.1", node.api.port) as client:
        for _ in range(40):  # Together they are larger than the window.
            stream = client.h2.get_next_available_stream_id()
            client.h2.send_headers(stream, [*head, ("content-length", str(1 << 30))])
            await client.send(stream, bytes(60_000))
            assert (await client.response(stream)).status == 413
            client.h2.reset_stream(stream)
        assert (await client.request(head, bytes(200_000))).status == 201
