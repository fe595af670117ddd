"""`Txn`: decides how a transaction is served, and runs it.

`transaction_requests.py` turns the request into a command, and `transaction_responses.py` encodes the result.

Most transactions, such as the compare-and-put of Kubernetes, become a plain `Write`, which the pipeline
serves without a task. The others need work before or after the log, and run in `_transact`:

- A put that keeps a key's value or lease must read that key first (`keeping_puts.py`).
- A range at a past revision is read from the history, outside of the transaction.
- A response with many keys is encoded in a thread.
- A transaction of serializable reads is answered from this node's state, without a leader.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Literal

from raftkv.api.authorization import permit
from raftkv.api.request import Request, RequestPlan, Write
from raftkv.api.writes import read_only, write
from raftkv.etcd import keys, unreadable_branches
from raftkv.etcd.keeping_puts import write_keeping
from raftkv.etcd.messages_pb2 import RequestOp, TxnRequest
from raftkv.etcd.ranges import select
from raftkv.etcd.responses import MESSAGE, header_field
from raftkv.etcd.transaction_requests import Translator, operations_in
from raftkv.etcd.transaction_responses import Past, transaction_response
from raftkv.kv.operations import DeleteRange, GetRange, Put, RangeTransaction
from raftkv.kv.operations.get import GotRange
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.model import Item, Result
from raftkv.service.admission import response_too_large
from raftkv.service.reads import LINEARIZABLE
from raftkv.service.scans import KEYS_PER_STEP
from raftkv.wire.responses import Response

_Work = Literal[
    "keys",  # It works only on single keys, and needs no task.
    "ranges",  # It also scans ranges, but returns few keys and needs no task.
    "unknown",  # Only the request shows whether it needs a task.
]


def plan(request: Request, message: TxnRequest) -> RequestPlan:
    """A transaction that needs no read first, and whose response is small, is a plain write."""
    command = Translator(request, keys.find_nothing).translate(message)
    only_reads = command.only_reads
    if only_reads and _is_serializable(message):
        return partial(_transact, request, message, command)
    work = _work(command)
    if work == "unknown" and any(map(_needs_task, operations_in(message))):
        return partial(_transact, request, message, command)
    is_short = work == "keys" and not only_reads
    return Write(command, partial(_encode, message), len(request.whole_body), is_short=is_short)


def _work(command: RangeTransaction) -> _Work:
    """Classifies the common transactions by their command, which is much faster to read than protobuf."""
    work: _Work = "ranges" if command.ranges else "keys"
    for step in command.success + command.failure:
        if isinstance(step, Put):
            if step.condition is not None:  # It keeps a value or a lease.
                return "unknown"
        elif isinstance(step, GetRange):
            if not 0 < step.limit <= KEYS_PER_STEP:  # A limit of 0 may stand for a read of the past.
                return "unknown"
            work = "ranges"
        elif isinstance(step, DeleteRange):
            work = "ranges"
        elif isinstance(step, RangeTransaction):
            nested = _work(step)
            if nested == "unknown":
                return "unknown"
            if nested == "ranges":
                work = "ranges"
    return work


def _needs_task(operation: RequestOp) -> bool:
    return _keeps_value_or_lease(operation) or _reads_past(operation) or _may_return_many_keys(operation)


def _keeps_value_or_lease(operation: RequestOp) -> bool:
    put = operation.request_put  # For any other kind of operation, protobuf returns an empty put.
    return put.ignore_value or put.ignore_lease


def _reads_past(operation: RequestOp) -> bool:
    return operation.request_range.revision > 0


def _may_return_many_keys(operation: RequestOp) -> bool:
    read, delete = operation.request_range, operation.request_delete_range
    if read.range_end:
        return not 0 < read.limit <= KEYS_PER_STEP
    return delete.prev_kv and bool(delete.range_end)


def _encode(message: TxnRequest, request: Request, result: TransactionDone) -> Response:
    header = header_field(request.pipeline.service, result.revision)
    return Response(200, transaction_response(header, message, result, {}), MESSAGE)


async def _transact(request: Request, message: TxnRequest, command: RangeTransaction) -> Response:
    """Reads what the transaction needs from the past, runs it, and encodes the response."""
    stale = _is_serializable(message)
    errors: unreadable_branches.Errors = {}
    past: Past = {}
    if any(map(_reads_past, operations_in(message))):
        permit(request, command)
        if not stale:
            request.check_writable()
            await request.service.read_barrier(LINEARIZABLE, deadline=request.deadline)
        errors = unreadable_branches.empty(request.service.machine, message)
        if errors:  # The message has changed.
            command = Translator(request, keys.find_nothing).translate(message)
        past = await _read_past(request, message)
    if stale:
        result = await read_only(request, command, keys.STALE)
    else:
        result = await _write(request, message, command)
    assert isinstance(result, TransactionDone)
    if errors:
        unreadable_branches.raise_if_taken(errors, result)
    encode = partial(
        transaction_response, header_field(request.service, result.revision), message, result, past
    )
    count = keys.items_in(result) + sum(map(keys.items_in, past.values()))
    return Response(200, await asyncio.to_thread(encode) if count > KEYS_PER_STEP else encode(), MESSAGE)


async def _write(request: Request, message: TxnRequest, command: RangeTransaction) -> Result:
    """`command` lacks the values and leases that puts keep, so with such puts each attempt builds its own."""
    size_bytes = message.ByteSize()
    if any(map(_keeps_value_or_lease, operations_in(message))):
        return await write_keeping(
            request, lambda find: Translator(request, find).translate(message), size_bytes=size_bytes
        )
    return await write(request, command, size_bytes=size_bytes)


def _is_serializable(message: TxnRequest) -> bool:
    """Whether all operations are serializable ranges, which need no leader. Unlike in etcd, a transaction
    that only compares stays linearizable, because its client did not ask for a stale result."""
    steps = (*message.success, *message.failure)
    return bool(steps) and all(step.request_range.serializable for step in steps)


async def _read_past(request: Request, message: TxnRequest) -> Past:
    """Reads the ranges that name a revision, as etcd's `concurrency.STM` sends them. The past doesn't change,
    so they need not be read together with the writes."""
    past: Past = {}
    size_bytes, bytes_max = 0, request.service.admission.etcd_response_bytes_max
    for operation in filter(_reads_past, operations_in(message)):
        read = operation.request_range
        selection, count = await select(request, read)
        size_bytes += sum(selection.sizes(keys_only=read.keys_only))
        if size_bytes > bytes_max:
            raise response_too_large(bytes_max)
        if not read.keys_only:
            selection = await selection.resolved(request.service.resolver, request.deadline)
        items = partial(tuple[Item, ...], selection.items(keys_only=read.keys_only))
        values = await asyncio.to_thread(items) if len(selection.keys) > KEYS_PER_STEP else items()
        past[read.SerializeToString()] = GotRange(values, count)
    return past
