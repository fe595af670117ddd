"""The handler of transactions, `POST /v1/txn`.

It has three parts: `_receive` reads the body, `_decode` turns it into a `Write` for
`api/pipeline/pipeline.py` to execute, and `_encode` renders the result.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.api.pipeline import time_slices
from raftkv.api.pipeline.request import Planned, Request, Write, check_media_type, reject_conditions
from raftkv.api.rest.keyspace.transaction_body import parse_transaction
from raftkv.api.wire.headers import OLD_CLIENT
from raftkv.api.wire.parsing import body_too_large
from raftkv.api.wire.responses import JSON, Response, encode_json, transaction_body
from raftkv.kv.operations import Transaction
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.service.kv_service import LONG_BYTES


async def _receive(request: Request) -> bytes:
    check_media_type(request, JSON)
    maximum, too_large = request.limits.body_bytes_max, partial(body_too_large, request.limits)
    request.body.check_length(maximum, too_large)
    if request.service.leads or request.routing != "forward":
        # Fail before the client sends the body.
        request.service.check_leads(keyed="Idempotency-Key" in request.headers)
    body = await request.body.read(maximum, too_large)
    if len(body) > LONG_BYTES:
        await time_slices.take(request)
    return body


def _decode(request: Request) -> Write:
    body, limits = request.whole_body, request.pipeline.limits
    reject_conditions(request)
    check_media_type(request, JSON)
    if len(body) > limits.body_bytes_max:
        raise body_too_large(limits, len(body))
    level = request.pipeline.service.consensus.leadership.level  # Two properties would cost a call each.
    command = parse_transaction(body, limits, level, is_old_client=OLD_CLIENT in request.head.headers)
    return Write(command, partial(_encode, command), len(body))


def _encode(command: Transaction, request: Request, result: TransactionDone) -> Response:
    return Response(200, encode_json(transaction_body(result, command)))


transact: Final = Planned(_receive, _decode)
