"""A keepalive stream behaves the same with and without a task, wherever it changes from one to the other."""

import random
from itertools import pairwise
from time import monotonic

import pytest
from h2.events import DataReceived, TrailersReceived

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.encoding import keep_alive_response
from raftkv.api.etcd.methods import KEEP_ALIVE
from raftkv.api.wire import grpc
from raftkv.config.limits import Limits
from raftkv.kv.operations import GrantLease
from raftkv.system.clock import deadline_in
from tests.contract.conftest import start_node
from tests.contract.http2 import Client, grpc_headers
from tests.support.seeds import sample
from tests.support.waiting import until

TTLS_S = {1: 100, 2: 200, -3: 300}


@pytest.fixture
async def node():
    node = await start_node(Limits(), other=etcd_api())
    for lease, ttl_s in TTLS_S.items():
        await node.service.write(GrantLease(ttl_s * 1000, lease % (1 << 64)), deadline=deadline_in(20))
    yield node
    await node.close()


@pytest.fixture
async def client(node):
    async with Client("127.0.0.1", node.api.port) as client:
        yield client


def renewal(lease):
    return grpc.framed(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())


def renewed(body):
    messages, _ = grpc.split_messages(body, 1000)
    responses = [pb.LeaseKeepAliveResponse.FromString(message) for message, _ in messages]
    return [(response.ID, response.TTL) for response in responses]


async def counted(node, metric):
    lines = (await node.http("GET", "/metrics")).body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(metric) and "KeepAlive" in line)


@pytest.mark.parametrize("seed", range(sample(3)))
async def test_each_request_gets_its_response_in_order_however_it_arrives(node, client, seed):
    rng, calls = random.Random(seed), 20
    for _ in range(calls):
        leases = rng.choices([*TTLS_S, 99], k=rng.randrange(5))
        stream, body = client.open(grpc_headers(KEEP_ALIVE)), b""
        for sent, lease in enumerate(leases, 1):
            for begin, end in pairwise(rng.choice([(0, None), (0, None), (0, 3, None)])):
                await client.send(stream, renewal(lease)[begin:end])
            if rng.random() < 0.6:
                while len(renewed(body)) < sent:
                    body += (await client.event(DataReceived, stream)).data
            if rng.random() < 0.2:
                for connection in node.api.connections:
                    connection.check_timeouts(monotonic())
        client.h2.end_stream(stream)
        client.flush()
        while isinstance(event := await client.event((DataReceived, TrailersReceived), stream), DataReceived):
            body += event.data
        assert dict(event.headers) == {"grpc-status": "0"}
        assert renewed(body) == [(lease, TTLS_S.get(lease, 0)) for lease in leases]
    await until(lambda: node.api.slots.taken == 1)  # the connection's own
    assert await counted(node, "grpc_server_started_total") == calls
    assert await counted(node, "grpc_server_handled_total") == calls


@pytest.mark.parametrize("awaits_response", [False, True])
async def test_a_cancelled_call_frees_its_slot(node, client, awaits_response):
    stream = client.open(grpc_headers(KEEP_ALIVE))
    await client.send(stream, renewal(1))
    if awaits_response:
        await client.event(DataReceived, stream)
    client.h2.reset_stream(stream)
    assert renewed((await client.grpc(KEEP_ALIVE, renewal(2))).body) == [(2, 200)]
    await until(lambda: node.api.slots.taken == 1)


async def test_a_single_renewal_needs_no_task(node, client, monkeypatch):
    await client.grpc(KEEP_ALIVE, renewal(1))
    monkeypatch.setattr(node.api.pipeline, "spawn", None)
    stream = client.h2.get_next_available_stream_id()
    client.h2.send_headers(stream, grpc_headers(KEEP_ALIVE))
    client.h2.send_data(stream, renewal(2), end_stream=True)
    client.flush()  # in one write, so that no periodic check finds the stream idle
    assert renewed((await client.response(stream)).body) == [(2, 200)]


async def test_a_malformed_request_ends_the_stream_after_the_earlier_responses(client):
    stream = client.open(grpc_headers(KEEP_ALIVE))
    await client.send(stream, renewal(1))
    assert renewed((await client.event(DataReceived, stream)).data) == [(1, 100)]
    await client.send(stream, grpc.framed(b"\xff"))
    assert dict((await client.event(TrailersReceived, stream)).headers)["grpc-status"] == "3"


async def test_a_node_that_can_no_longer_renew_ends_the_stream_with_a_retryable_status(node, client):
    node.consensus.on_applied(lambda: node.consensus.follow("n2", "http://n2.invalid"))
    response = await client.grpc(KEEP_ALIVE, renewal(1) + renewal(2))
    assert (renewed(response.body), response.trailers["grpc-status"]) == ([(1, 100)], "14")


@pytest.mark.parametrize("lease", [0, 1, (1 << 63) - 1, -1, -(1 << 63)])
@pytest.mark.parametrize("ttl_s", [0, 9_000_000_000])
def test_a_response_is_encoded_as_protobuf_would(lease, ttl_s):
    expected = pb.LeaseKeepAliveResponse(ID=lease, TTL=ttl_s).SerializeToString()
    assert keep_alive_response(b"", lease % (1 << 64), ttl_s) == expected
