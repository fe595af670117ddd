"""A node responds to each option of each request as a real etcd did, so these tests need no etcd.

After a change of the requests, record its responses again: `python -m tests.etcd.test_recorded`.
"""

import asyncio
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from google.protobuf.message import Message

from raftkv.api.etcd import messages_pb2 as pb
from raftkv.api.etcd.api import etcd_api
from raftkv.api.etcd.methods import WATCH
from raftkv.api.etcd.services import keys, leases, ranges, transactions
from raftkv.api.etcd.transport import grpc
from raftkv.api.pipeline import reader, time_slices
from raftkv.config.limits import Limits
from raftkv.service.reads import scans
from tests.contract.conftest import start_node
from tests.etcd.comparison import PATHS, line, normalized
from tests.etcd.peers import Caller, real_etcd
from tests.support.waiting import HANG_S

RECORDING = Path(__file__).parents[1] / "golden" / "etcd_responses.txt"
A_TO_E = {"key": b"a", "range_end": b"e"}
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


def put(key: bytes, **fields) -> dict:
    return {"request_put": {"key": key, **fields}}


def get(key: bytes, **fields) -> dict:
    return {"request_range": {"key": key, **fields}}


def delete(key: bytes, **fields) -> dict:
    return {"request_delete_range": {"key": key, **fields}}


def txn(**fields) -> dict:
    return {"request_txn": fields}


def filling() -> Iterator[Message]:
    """Writes revisions 2 to 9. Each sort target puts the keys in another order."""
    yield pb.CompactionRequest(revision=2)
    for lease, ttl_s in ((7, 10_000), (-9, 9_000_000_000), (8, 9_000_000_001), (7, 5_000)):
        yield pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)
    for key, value in zip("cadbaace", "56417238", strict=True):
        yield pb.PutRequest(key=key.encode(), value=value.encode(), lease={"a": -9, "c": 7}.get(key))


def reads() -> Iterator[Message]:
    for fields in (
        {},
        *({"limit": limit} for limit in (-1, 3, 4)),
        {"count_only": True, "limit": 1},
        {"keys_only": True, "limit": 3},
        {"serializable": True, "limit": 1},
        *({"sort_target": target, "sort_order": "DESCEND", "limit": 2} for target in range(5)),
        {"sort_target": "VALUE", "sort_order": "ASCEND", "limit": 2, "keys_only": True},
        {"min_mod_revision": 5, "limit": 2},
        {"max_mod_revision": 5},
        {"min_create_revision": 4},
        {"max_create_revision": 3},
        {"key": b"d", "range_end": b"\0"},
        {"key": b"d", "range_end": b"b"},
        {"key": b""},
        {"key": b"absent", "range_end": b""},
        {"range_end": b""},
        *({"range_end": b"", option: True} for option in ("keys_only", "count_only", "serializable")),
        {"range_end": b"", "serializable": True, "keys_only": True},
    ):
        now, past = A_TO_E | fields, A_TO_E | fields | {"revision": 6}
        yield from (pb.RangeRequest(**now), pb.RangeRequest(**past))
        yield from (pb.TxnRequest(success=[get(**now)]), pb.TxnRequest(success=[get(**past)]))
    yield pb.TxnRequest(success=[get(b"a", revision=revision) for revision in (1, 3, 6, 9, 0)])
    yield pb.RangeRequest(key=b"a", revision=10)


def comparisons() -> Iterator[Message]:
    """Each nested transaction reports one comparison. The values are those of the keys a and b."""
    for target, field, values in (
        ("VERSION", "version", (0, 1, 3)),
        ("CREATE", "create_revision", (0, 3, 5)),
        ("MOD", "mod_revision", (0, 5, 7)),
        ("VALUE", "value", (b"", b"1", b"2")),
        ("LEASE", "lease", (0, -9)),
    ):
        results = ("EQUAL", "NOT_EQUAL") if target == "LEASE" else range(4)
        for where in ({"key": b"a"}, {"key": b"absent"}, {"key": b"a", "range_end": b"c"}):
            yield pb.TxnRequest(
                success=[
                    txn(compare=[{**where, "target": target, "result": result, field: value}])
                    for result, value in product(results, values)
                ]
            )


def writes() -> Iterator[Message]:
    refill = pb.TxnRequest(success=[put(key, value=b"old", lease=-9) for key in (b"w", b"x", b"y")])
    for step in (
        put(b"w", value=b"new"),
        put(b"w", value=b"new", prev_kv=True),
        put(b"w", value=b"new", lease=7, prev_kv=True),
        put(b"w", ignore_value=True, prev_kv=True),
        put(b"w", ignore_value=True, lease=7),
        put(b"w", value=b"new", ignore_lease=True, prev_kv=True),
        *(delete(b"w", range_end=end, prev_kv=prev) for end in (b"", b"y") for prev in (False, True)),
    ):
        ((_, alone),) = pb.RequestOp(**step).ListFields()
        yield from (refill, alone, pb.RangeRequest(key=b"w"), refill)
        branch = [delete(b"absent"), txn(success=[step]), get(b"w")]
        yield pb.TxnRequest(compare=[{"key": b"absent", "version": 1}], failure=branch)


def conflicts() -> Iterator[Message]:
    for fields in (
        {"key": b""},
        {"key": b"a", "lease": 8},
        {"key": b"a", "value": b"1", "ignore_value": True},
        {"key": b"a", "lease": 7, "ignore_lease": True},
        {"key": b"absent", "ignore_value": True},
        {"key": b"absent", "ignore_lease": True},
    ):
        yield from (pb.PutRequest(**fields), pb.TxnRequest(success=[put(b"first"), put(**fields)]))
    m_to_o = delete(b"m", range_end=b"o")
    for steps in (
        [{}],
        [put(b"m"), put(b"m")],
        [put(b"m"), delete(b"m")],
        *([m_to_o, put(key)] for key in (b"l", b"m", b"o")),
        *([m_to_o, delete(b"n", range_end=b"q"), put(key)] for key in (b"n", b"o", b"q")),
        *([m_to_o, delete(b"k", range_end=b"m"), put(key)] for key in (b"m", b"o")),
        *(
            [txn(**{name: [step]}), put(b"m")]
            for name in ("success", "failure")
            for step in (put(b"m"), m_to_o)
        ),
        [m_to_o, txn(success=[put(b"n")])],
        [txn(success=[put(b"m")], failure=[put(b"m")]), put(b"n")],
    ):
        yield from (pb.TxnRequest(success=steps), pb.TxnRequest(failure=steps))


def elections() -> Iterator[Message]:
    """Runs after revision 9, so that the first claim has revision 10."""
    leader = {"name": b"vote", "key": b"vote/-9", "rev": 10, "lease": -9}
    for request in (
        *(pb.CampaignRequest(name=b"vote", lease=-9, value=value) for value in (b"first", b"", b"again")),
        pb.LockRequest(name=b"vote", lease=-9),
        *(pb.ProclaimRequest(leader=leader | {"rev": rev}, value=b"%d" % rev) for rev in (10, 9, 11)),
        *(pb.ResignRequest(leader=leader | {"rev": rev}) for rev in (9, 10)),
        pb.LockRequest(name=b"vote", lease=7),
        pb.UnlockRequest(key=b"vote/7"),
    ):
        yield from (request, pb.LeaderRequest(name=b"vote"))


def revocations() -> Iterator[Message]:
    for lease in (-9, -9, 7):
        yield pb.LeaseLeasesRequest()
        yield pb.LeaseKeepAliveRequest(ID=lease)
        yield from (pb.LeaseTimeToLiveRequest(ID=lease, keys=wanted) for wanted in (False, True))
        yield pb.LeaseRevokeRequest(ID=lease)
    yield pb.RangeRequest(**EVERYTHING)


def compactions() -> Iterator[Message]:
    for revision in (6, 6, 5, 7):
        yield pb.CompactionRequest(revision=revision)
        yield from (pb.RangeRequest(key=b"a", revision=at) for at in (5, 6, 7))


async def call(caller: Caller, request: Message) -> str:
    name = type(request).__name__
    response = await caller.call(
        PATHS[type(request)][0], request, getattr(pb, name.replace("Request", "Response"))
    )
    return f"{name} {line(request)} -> {normalized(response)}".strip()


async def watch(caller: Caller, **fields) -> str:
    """Returns the watch's first events, or the revision at which it could have begun."""
    request, events = pb.WatchRequest(create_request=fields), []
    stream = caller.stream(WATCH, pb.WatchRequest, pb.WatchResponse)
    await stream.write(request)
    async with asyncio.timeout(HANG_S):
        while not events:  # All changes so far arrive together.
            response = await stream.read()
            events += (
                [f"compacted {response.compact_revision}"]
                if response.canceled
                else map(line, response.events)
            )
    stream.cancel()
    return f"{line(request)} -> {response.watch_id}: {', '.join(events)}"


async def transcript(port: int) -> list[str]:
    caller = Caller(port)
    topics = (filling, reads, comparisons, elections, writes, conflicts, revocations, compactions)
    lines = [await call(caller, request) for topic in topics for request in topic()]
    for fields in (
        {"start_revision": 6},
        {"start_revision": 7, "range_end": b"", "watch_id": 5},
        {"start_revision": 8, "prev_kv": True},
        {"start_revision": 8, "prev_kv": True, "filters": ["NOPUT"]},
        {"start_revision": 7, "filters": ["NODELETE"]},
    ):
        lines.append(await watch(caller, **A_TO_E | fields))
    await caller.close()
    return lines


@pytest.mark.parametrize("is_large", [False, pytest.param(True, marks=pytest.mark.interpreted)])
async def test_a_node_responds_as_etcd_did(monkeypatch, is_large: bool) -> None:
    """With `is_large`, every request takes the paths for long messages and many keys."""
    if is_large:
        for module in (keys, transactions, scans):
            monkeypatch.setattr(module, "KEYS_PER_STEP", 1)
        monkeypatch.setattr(ranges, "PART_BYTES", 1)
        monkeypatch.setattr(ranges, "BUFFERED_PARTS_MAX", 2)
        monkeypatch.setattr(reader, "PER_STEP", 1)
        monkeypatch.setattr(leases, "PER_STEP", 1)
        monkeypatch.setattr(time_slices, "RANGE_KEYS_LONG", 1)
        monkeypatch.setattr(grpc, "LONG_BYTES", 0)
    node = await start_node(Limits(), other=etcd_api())
    lines = await transcript(node.api.port)
    await node.close()
    for actual, expected in zip(lines, RECORDING.read_text().splitlines(), strict=True):
        assert actual == expected


async def record(folder: Path) -> list[str]:
    async with real_etcd(folder) as port:
        return await transcript(port)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        RECORDING.write_text("\n".join([*asyncio.run(record(Path(temporary))), ""]))
