"""Generates random requests, and makes the responses of raftkv and etcd comparable."""

from __future__ import annotations

import re
from random import Random
from typing import Any

from google.protobuf.message import Message
from google.protobuf.text_format import MessageToString

from raftkv.api.etcd import messages_pb2 as etcd
from raftkv.api.etcd.methods import methods

KEYS = (b"a", b"a/1", b"a/2", b"a/22", b"b", b"b/1", b"\xff", b"\xc3\xa4", b"\0")
ENDS = (b"", b"", b"\0", b"a0", b"b", b"a/2", b"\xff\xff")
VALUES = (b"", b"1", b"2", b"three", b"\0\xff")
LEASES = (7, 8, -9)
HUGE = (1 << 63) - 1
PATHS = {method.request: (method.path, f"/v3{method.json.split()[0]}") for method in methods() if method.json}


class Requests:
    """Draws valid and invalid requests. With `watched`, no transaction both writes and deletes a key: etcd
    allows that indirectly and reports both events, while raftkv reports the net result."""

    def __init__(self, random: Random, *, watched: bool = False) -> None:
        self.watched = watched
        self._random = random
        self.revision = 1
        self._leases: set[int] = set()  # the leases that exist
        self._leader = etcd.LeaderKey()
        self._readable: list[int] = []  # revisions since the last compaction

    def learn(self, request: Message, response: Any) -> None:
        """Uses etcd's response to choose later requests."""
        self.revision = max(self.revision, response.header.revision)
        self._readable.append(self.revision)
        if isinstance(request, etcd.LeaseGrantRequest):
            self._leases.add(request.ID)
        elif isinstance(request, etcd.LeaseRevokeRequest):
            self._leases.discard(request.ID)
        elif isinstance(request, etcd.CompactionRequest):
            self._readable = []
        elif isinstance(request, etcd.CampaignRequest):
            self._leader = response.leader

    def draw(self) -> tuple[str, Message, type[Message]]:
        kind = self._random.choices(
            (
                *(self.range, self.put, self.delete, self.txn, self.compact),
                *(self.grant, self.keep, self.revoke, self.leases),
                *((self.lock, self.campaign, self.lead) if self._leases else ()),
            ),
            (6, 8, 3, 6, 0.3, 1, 0.5, 0.5, 0.5, *((0.3, 1, 1) if self._leases else ())),
        )[0]
        request = kind()
        response_name = type(request).__name__.replace("Request", "Response")
        return PATHS[type(request)][0], request, getattr(etcd, response_name)

    def rarely(self) -> bool:
        return self._random.random() < 0.15

    def key(self) -> bytes:
        return b"" if self._random.random() < 0.01 else self._random.choice(KEYS)

    def past(self) -> int:
        return self._random.randrange(self.revision + 3)

    def range(self, *, now: bool = False) -> Any:
        random = self._random
        request = etcd.RangeRequest(key=self.key(), range_end=random.choice(ENDS))
        if self.rarely():
            request.limit = random.choice((0, 1, 1, 2, 3, -1, HUGE))
        if self.rarely() and not now:
            request.revision = self.past()
        elif self.rarely() and self._readable:
            request.revision = random.choice(self._readable)
        if self.rarely():
            request.sort_order = random.randrange(3)
            request.sort_target = random.randrange(5)
        request.keys_only = self.rarely()
        request.count_only = self.rarely()
        for name in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if self.rarely():
                setattr(request, name, self.past())
        return request

    def put(self, *, keeps: bool = True) -> Any:
        random = self._random
        request = etcd.PutRequest(key=self.key(), value=random.choice(VALUES), prev_kv=self.rarely())
        if self.rarely():
            request.lease = random.choice(LEASES)
        if keeps and self.rarely():
            request.ignore_lease = True
            request.lease = request.lease if self.rarely() else 0
        if keeps and self.rarely():
            request.ignore_value = True
            request.value = request.value if self.rarely() else b""
        if request.ignore_value and request.lease not in self._leases:
            request.lease = 0  # a missing key would cause two errors
        return request

    def delete(self) -> Any:
        return etcd.DeleteRangeRequest(
            key=self.key(), range_end=self._random.choice(ENDS), prev_kv=self.rarely()
        )

    def txn(self, depth: int = 0) -> Any:
        random = self._random
        return etcd.TxnRequest(
            compare=[self.compare() for _ in range(random.randrange(3))],
            success=[self.step(depth, first=not number) for number in range(random.randrange(4))],
            failure=[self.step(depth) for _ in range(random.randrange(3))],
        )

    def step(self, depth: int, *, first: bool = False) -> Any:
        if self._random.random() < 0.01:
            return etcd.RequestOp()
        kind = self._random.randrange(4 if depth < 2 and not self.watched else 3)
        if kind == 0:
            return etcd.RequestOp(request_range=self.range(now=True))
        if kind == 1:
            # etcd 3.4 crashes if a key whose value or lease is to be kept has been deleted by then.
            return etcd.RequestOp(request_put=self.put(keeps=first and not depth))
        if kind == 2:
            delete = self.delete()
            if self.watched and delete.range_end == b"\0":
                delete.range_end = b"\xff"
            return etcd.RequestOp(request_delete_range=delete)
        return etcd.RequestOp(request_txn=self.txn(depth + 1))

    def compare(self) -> Any:
        random = self._random
        compare = etcd.Compare(result=random.randrange(4), target=random.randrange(5), key=self.key())
        if self.rarely():
            compare.range_end = random.choice(ENDS)
        match compare.target:
            case etcd.Compare.VERSION:
                compare.version = random.randrange(3)
            case etcd.Compare.CREATE:
                compare.create_revision = self.past()
            case etcd.Compare.MOD:
                compare.mod_revision = self.past()
            case etcd.Compare.VALUE:
                compare.value = random.choice(VALUES)
            case _:
                compare.lease = random.choice((0, *LEASES))
                compare.result = random.choice(
                    (etcd.Compare.EQUAL, etcd.Compare.NOT_EQUAL)
                )  # ids have no order
        return compare

    def watch(self, since: int, number: int) -> Any:
        random = self._random
        key = random.choice(KEYS)
        return etcd.WatchCreateRequest(
            key=key,
            range_end=random.choice([end for end in (*ENDS, b"\0") if end in (b"", b"\0") or end > key]),
            start_revision=random.choice((0, since, since + random.randrange(10))),
            prev_kv=self.rarely(),
            filters=[
                kind
                for kind in (etcd.WatchCreateRequest.NOPUT, etcd.WatchCreateRequest.NODELETE)
                if self.rarely()
            ],
            watch_id=number,
        )

    def watch_or_cancel(self) -> Any:
        random = self._random
        if random.random() < 0.4:
            return etcd.WatchRequest(cancel_request=etcd.WatchCancelRequest(watch_id=random.randrange(6)))
        request = etcd.WatchCreateRequest(key=random.choice(KEYS), range_end=random.choice(ENDS))
        request.watch_id = random.choice((0, 0, 0, 1, 2, 3))
        return etcd.WatchRequest(create_request=request)

    def compact(self) -> Any:
        return etcd.CompactionRequest(revision=max(self.past(), 1))

    def grant(self) -> Any:
        ttl_s = self._random.choice((10_000, 9_000_000_000, 9_000_000_001, HUGE))
        return etcd.LeaseGrantRequest(ID=self._random.choice(LEASES), TTL=ttl_s)

    def keep(self) -> Any:
        return etcd.LeaseKeepAliveRequest(ID=self._random.choice(LEASES))

    def revoke(self) -> Any:
        return etcd.LeaseRevokeRequest(ID=self._random.choice(LEASES))

    def leases(self) -> Any:
        if self.rarely():
            return etcd.LeaseLeasesRequest()
        return etcd.LeaseTimeToLiveRequest(ID=self._random.choice(LEASES), keys=True)

    def lock(self) -> Any:
        """Each lease has its own locks and elections, so no request blocks."""
        lease = self._random.choice(sorted(self._leases))
        if self.rarely():
            return etcd.UnlockRequest(key=b"lock%d/%x" % (lease, lease))
        return etcd.LockRequest(name=b"lock%d" % lease, lease=lease)

    def campaign(self) -> Any:
        lease = self._random.choice(sorted(self._leases))
        return etcd.CampaignRequest(name=b"%d" % lease, lease=lease, value=self._random.choice(VALUES))

    def lead(self) -> Any:
        kind = self._random.randrange(3)
        if kind == 0 or self._leader.lease not in self._leases:
            return etcd.LeaderRequest(name=b"%d" % self._random.choice(LEASES))
        if kind == 1:
            return etcd.ProclaimRequest(leader=self._leader, value=self._random.choice(VALUES))
        return etcd.ResignRequest(leader=self._leader)


def comparable(request: Message, response: Any) -> str:
    """With `keys_only`, etcd 3.7 leaves the lease out, and older releases do not."""
    text = normalized(response)
    return re.sub(r" lease: -?\d+", "", text) if "keys_only" in line(request) else text


def normalized(response: Any) -> str:
    """Returns the response without cluster-specific fields."""
    if not isinstance(response, Message):
        return str(response)
    copy = type(response).FromString(response.SerializeToString())
    for name in ("cluster_id", "member_id", "raft_term"):
        copy.header.ClearField(name)
    if isinstance(copy, etcd.AuthenticateResponse):
        copy.token = ""
    if isinstance(copy, etcd.AuthRoleGetResponse):
        copy = etcd.AuthRoleGetResponse(perm=sorted(copy.perm, key=line))
    if isinstance(copy, etcd.LeaseTimeToLiveResponse):
        copy.TTL = min(copy.TTL, 0)  # the remaining time varies
        copy.keys[:] = sorted(copy.keys)
    if isinstance(copy, etcd.LeaseLeasesResponse):
        copy = etcd.LeaseLeasesResponse(leases=sorted(copy.leases, key=lambda choice: choice.ID))
    return line(copy)


def line(message: Message) -> str:
    return MessageToString(message, as_one_line=True)
