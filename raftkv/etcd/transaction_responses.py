"""Encodes the result of a transaction as etcd's `TxnResponse`. PURE.

A range can have many megabytes, and lies three messages deep. So the encoder collects pieces, and joins them
only once.
"""

from __future__ import annotations

from typing import Final

from raftkv.etcd import keys
from raftkv.etcd.encoding import field, varint
from raftkv.etcd.messages_pb2 import RequestOp, ResponseHeader, TxnRequest
from raftkv.etcd.ranges import range_response
from raftkv.kv.operations.delete import Deleted, RangeDeleted
from raftkv.kv.operations.get import Got, GotRange
from raftkv.kv.operations.put import Written
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.model import Result

Past = dict[bytes, GotRange]  # what was read at an earlier revision, by its encoded request

# Tags of TxnResponse and ResponseOp; see `encoding.py`.
_SUCCEEDED: Final = b"\x10\x01"
_RESPONSES: Final = b"\x1a"
_RANGE, _PUT, _DELETE, _TXN = b"\x0a", b"\x12", b"\x1a", b"\x22"
_HEADER, _REVISION = b"\x0a", b"\x18"  # the first field of every response, and a field of that header


def transaction_response(header: bytes, message: TxnRequest, done: TransactionDone, past: Past) -> bytes:
    """`header` is the encoded first field, and `message` the request that `done` is the result of."""
    return b"".join(_Encoder(done, past).pieces(header, message, done))


class _Encoder:
    """Each operation's response has a header with the revision at that moment, which Kubernetes reads. It is
    the previous revision until the first change, and the transaction's own from then on."""

    __slots__ = ("_final_revision", "_past", "_plain_put", "_revision")

    def __init__(self, done: TransactionDone, past: Past) -> None:
        self._final_revision = done.revision
        self._revision = done.revision - 1 if _has_changed_keys(done) else done.revision
        self._past = past
        # All puts without `prev_kv` have the same response: a `ResponseOp` around a `PutResponse` around a
        # header. Each adds a tag and a length of one byte.
        revision = _REVISION + varint(done.revision)
        size = len(revision)
        self._plain_put = b"%b%c%b%c%b%c%b" % (_RESPONSES, size + 4, _PUT, size + 2, _HEADER, size, revision)

    def pieces(self, header: bytes, message: TxnRequest, done: TransactionDone) -> list[bytes]:
        """Returns the pieces of a `TxnResponse`, for the whole transaction or for a nested one."""
        pieces = [header, _SUCCEEDED] if done.succeeded else [header]
        for at, result in enumerate(done.responses):
            if type(result) is Written and result.previous is None:
                self._revision = self._final_revision
                pieces.append(self._plain_put)
            else:
                step = (message.success if done.succeeded else message.failure)[at]
                pieces += _nested(_RESPONSES, self._operation(step, result))
        return pieces

    def _operation(self, step: RequestOp, result: Result) -> list[bytes]:
        """Returns the pieces of a `ResponseOp`."""
        if step.HasField("request_txn"):
            assert isinstance(result, TransactionDone)
            return _nested(_TXN, self.pieces(field(_HEADER, b""), step.request_txn, result))
        if _has_changed_keys(result):
            self._revision = self._final_revision
        if isinstance(result, Written):
            return [
                field(_PUT, keys.put_response(field(_HEADER, _REVISION + varint(self._revision)), result))
            ]
        header = ResponseHeader(revision=self._revision)
        if step.HasField("request_delete_range"):
            return [field(_DELETE, keys.delete_response(header, result).SerializeToString())]
        read = step.request_range
        selected = self._past[read.SerializeToString()] if read.revision > 0 else _as_range(result)
        return _nested(_RANGE, range_response(header, read, selected))


def _nested(tag: bytes, pieces: list[bytes]) -> list[bytes]:
    """Like `field`, without a copy."""
    return [tag + varint(sum(map(len, pieces))), *pieces]


def _as_range(result: Result) -> GotRange:
    """Returns a range's result in one form, whichever step `transaction_requests.py` has chosen for it."""
    match result:
        case Got(item=item):
            return GotRange((), 0) if item is None else GotRange((item,), 1)
        case TransactionDone(responses=(GotRange(items=items), GotRange(count=count))):
            return GotRange(items, count)  # A filtered range is a read, and a count without the filters.
        case _:
            assert isinstance(result, GotRange)
            return result


def _has_changed_keys(result: Result) -> bool:
    if isinstance(result, TransactionDone):
        for response in result.responses:  # noqa: SIM110  # a loop avoids a generator on the hot path
            if type(response) is Written or _has_changed_keys(response):
                return True
        return False
    return isinstance(result, Written) or (isinstance(result, Deleted | RangeDeleted) and result.deleted > 0)
