"""A batch that does not match its digest changes nothing, unless it is too large to be held."""

import hashlib

import pytest

from raftkv.config.limits import Limits
from tests.contract.conftest import start_node
from tests.contract.http2 import Http2
from tests.contract.plain import request
from tests.support.waiting import until

LINES = 150
BODY = b"".join(b'{"key": "%d", "value": "%b"}\n' % (number, b"v" * 10_000) for number in range(LINES))


@pytest.fixture(params=["sized", "chunked", "http2", "relayed"])
async def send(request, node, limits):
    follower = await start_node(limits, "n2")
    follower.consensus.follow("n1", f"http://127.0.0.1:{node.api.port}")

    async def send(body):
        headers = [("Content-MD5", hashlib.md5(BODY).hexdigest())]
        if request.param == "chunked":
            return await node.http.raw(chunked(body, headers))
        clients = {"sized": node.http, "http2": Http2("127.0.0.1", node.api.port), "relayed": follower.http}
        return await clients[request.param]("POST", "/v1/batch", body, headers)

    yield send
    await until(lambda: not node.api.memory.taken and not follower.api.memory.taken)
    await follower.close()


def chunked(body, headers):
    head = request("POST", "/v1/batch", [("Transfer-Encoding", "chunked"), *headers])
    return head + b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)


async def test_a_damaged_batch_is_not_executed(node, send):
    reply = await send(BODY.replace(b"vv", b"vw", 1))
    assert (reply.status, reply.json["outcome"], node.service.machine.keys) == (400, "not_applied", 0)


@pytest.mark.parametrize(
    "limits", [Limits(), Limits(buffered_body_bytes_max=4 << 20)], ids=["held", "streamed"]
)
async def test_an_intact_batch_of_any_size_is_executed_in_order(node, send):
    assert [line["revision"] for line in (await send(BODY)).lines] == list(range(2, LINES + 2))


@pytest.mark.parametrize("send", ["sized", "chunked"], indirect=True)
@pytest.mark.parametrize("limits", [Limits(buffered_body_bytes_max=4 << 20)])
async def test_a_damaged_batch_that_was_streamed_is_not_reported_as_not_applied(node, send):
    *written, last = (await send(BODY.replace(b"vv", b"vw", 1))).lines
    assert (len(written), node.service.machine.keys) == (LINES, LINES)
    assert (last["status"], last["outcome"], last["retryable"]) == (400, "unknown", False)
