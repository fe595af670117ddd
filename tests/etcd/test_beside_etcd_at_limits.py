"""Extends `test_beside_etcd.py` to large ranges, and to a member without a quorum. It needs etcd 3.7."""

import asyncio
import re
from contextlib import AsyncExitStack
from random import Random

import pytest
from google.protobuf.message import Message

from cluster.local import find_base_port
from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.errors import Code
from raftkv.api.etcd.methods import WATCH
from tests.etcd.comparison import PATHS, Requests, comparable, line
from tests.etcd.peers import Caller, etcd_cluster
from tests.etcd.programs import newest
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

pytestmark = pytest.mark.soak

KEYS = 24_000  # half of them exceed the 10,000 keys that a node reads or deletes in one step
LEASE = 7
NO_LEADER = (Code.UNAVAILABLE.value, "etcdserver: no leader")


@pytest.fixture
async def clusters(tmp_path):
    """Starts three members of raftkv and of etcd. Yields a client for the first of each, and a function that
    kills all others."""
    program = await asyncio.to_thread(newest, "etcd")
    async with AsyncExitStack() as stack:
        ours = stack.enter_context(LocalCluster(tmp_path / "raftkv", base_port=find_base_port()))
        ours.start_all()
        theirs = await stack.enter_async_context(etcd_cluster(tmp_path, program, ["n1", "n2", "n3"]))
        await asyncio.to_thread(ours.wait_ready)
        first, *others = theirs
        both = [Caller(ours.api_port("n1")), Caller(first)]
        for client in both:
            stack.push_async_callback(client.close)

        def kill_others():
            for name, port in zip(ours.names[1:], others, strict=True):
                ours.kill(name)
                theirs[port].kill()

        yield both, kill_others


async def send(caller, request):
    kind = getattr(etcd, type(request).__name__.replace("Request", "Response"))
    return await caller.call(PATHS[type(request)][0], request, kind, timeout_s=HANG_S)


async def compare(both, request):
    """Returns etcd's response, after checking that ours is the same."""
    ours, theirs = [await send(client, request) for client in both]
    if isinstance(ours, Message) and isinstance(theirs, Message):
        for response in (ours, theirs):
            response.header.CopyFrom(etcd.ResponseHeader(revision=response.header.revision))
    if ours != theirs:  # comparing as text is slow
        same = comparable(request, ours) == comparable(request, theirs)
        assert same, f"{line(request)[:1000]}\nours:   {str(ours)[:1000]}\ntheirs: {str(theirs)[:1000]}"
    return theirs


class LargeRequests(Requests):
    """Draws requests for ranges of thousands of keys."""

    def key(self):
        return b"a/%05d" % self._random.randrange(KEYS // 2)


async def test_large_ranges_behave_as_in_etcd(clusters):
    both, _ = clusters
    requests = LargeRequests(Random(0), watched=True)
    await compare(both, etcd.LeaseGrantRequest(ID=LEASE, TTL=10_000))
    large = 0
    for removal in (
        etcd.DeleteRangeRequest(key=b"a/01", range_end=b"b", prev_kv=True),
        etcd.TxnRequest(
            compare=[etcd.Compare(key=b"a", range_end=b"b", result=etcd.Compare.GREATER, version=0)],
            success=[etcd.RequestOp(request_delete_range=etcd.DeleteRangeRequest(key=b"a", range_end=b"b"))],
        ),
        etcd.LeaseRevokeRequest(ID=LEASE),
    ):
        for start in range(0, KEYS, 125):
            keys = range(start, start + 125)
            puts = (
                etcd.PutRequest(key=b"a/%05d" % n, value=b"%d" % (n * 7 % KEYS), lease=LEASE) for n in keys
            )
            filled = await compare(both, etcd.TxnRequest(success=[{"request_put": put} for put in puts]))
        requests.learn(etcd.TxnRequest(), filled)
        for number in range(30):
            if number == 20:
                removed = await compare(both, removal)
                assert removed.header.revision == filled.header.revision + 1
            read = requests.range()
            if number >= 20:
                read.revision = filled.header.revision
            if read.sort_target != etcd.RangeRequest.VALUE:  # etcd's order of ties is arbitrary
                read.sort_target = etcd.RangeRequest.KEY
            large += len(getattr(await compare(both, read), "kvs", ())) > KEYS // 2
            await compare(
                both, etcd.TxnRequest(compare=[requests.compare()], success=[{"request_range": read}])
            )
        ours, theirs = [await events_of(client, removed.header.revision) for client in both]
        assert len(theirs) > KEYS // 2
        assert ours == theirs
    assert large >= 10


async def events_of(caller, revision):
    """Returns the events of one revision, which both servers send in one response."""
    stream = caller.stream(WATCH, etcd.WatchRequest, etcd.WatchResponse)
    watch = etcd.WatchCreateRequest(key=b"a", range_end=b"b", start_revision=revision, prev_kv=True)
    await stream.write(etcd.WatchRequest(create_request=watch))
    assert (await stream.read()).created
    events = (await stream.read()).events
    stream.cancel()
    return sorted(event.SerializeToString() for event in events)


async def test_a_member_without_a_quorum_behaves_as_in_etcd(clusters):
    """Where etcd waits for a leader until the request times out, raftkv fails at once."""
    both, kill_others = clusters
    requests = Requests(Random(0))
    for _ in range(100):
        _, request, _ = requests.draw()
        if isinstance(response := await compare(both, request), Message):
            requests.learn(request, response)
    await compare(both, etcd.RangeRequest(key=b"a"))  # both members have now applied everything
    kill_others()
    async with asyncio.timeout(HANG_S):
        for client in both:
            while (status := await send(client, etcd.StatusRequest())).leader:  # noqa: ASYNC110  # no event
                await asyncio.sleep(0.1)
            assert NO_LEADER[1] in status.errors

    drawn = []
    for _ in range(40):
        reads = [requests.range(now=True) for _ in range(3)]
        for read in reads:
            read.serializable = not requests.rarely()
        steps = [{"request_range": read} for read in reads]
        drawn += (
            reads[0],
            etcd.TxnRequest(compare=[requests.compare()], success=steps[:2], failure=steps[2:]),
        )
        _, request, _ = requests.draw()
        if not etcd_serves_stale(request):
            drawn.append(request)
    served = 0
    responses = [await asyncio.gather(*(send(client, request) for request in drawn)) for client in both]
    for request, ours, theirs in zip(drawn, *responses, strict=True):
        timed_out = isinstance(theirs, tuple) and re.search("timed out|deadline exceeded", theirs[1])
        assert comparable(request, ours) == comparable(request, NO_LEADER if timed_out else theirs), line(
            request
        )
        served += isinstance(theirs, Message)
    assert 20 < served < len(drawn) - 20

    watch = etcd.WatchRequest(create_request=etcd.WatchCreateRequest(key=b"a"))
    for client in both:
        assert (await client.first(WATCH, watch, etcd.WatchResponse)).created
        client.require_leader()
        assert await client.first(WATCH, watch, etcd.WatchResponse) == NO_LEADER
    for request in (*drawn, etcd.StatusRequest(), etcd.MemberListRequest()):
        assert await compare(both, request) == NO_LEADER


def etcd_serves_stale(request):
    """Returns whether etcd serves the request from possibly stale state, although it is not serializable."""
    only_compares = isinstance(request, etcd.TxnRequest) and not (request.success or request.failure)
    return only_compares or isinstance(request, etcd.LeaseLeasesRequest)
