"""`POST /v1/txn`."""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.api.request import Call, Planned, Write, refuse_conditions, refuse_media_type
from raftkv.kv.operations import Transaction
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.rest.bodies import parse_transaction
from raftkv.service.kv_service import LONG_BYTES
from raftkv.wire.parsing import body_too_large
from raftkv.wire.responses import JSON, Answer, encode_json, transaction_body


async def _receive(call: Call) -> bytes:
    refuse_media_type(call, JSON)
    most, too_large = call.limits.body_bytes_max, partial(body_too_large, call.limits)
    call.body.check_length(most, too_large)
    if call.service.leads or call.routing != "forward":
        call.service.check_leads(keyed="Idempotency-Key" in call.headers)  # before the client sends the body
    body = await call.body.read(most, too_large)
    if len(body) > LONG_BYTES:
        await call.turn()
    return body


def _decode(call: Call) -> Write:
    body, limits = call.value, call.pipeline.limits
    refuse_conditions(call)
    refuse_media_type(call, JSON)
    if len(body) > limits.body_bytes_max:
        raise body_too_large(limits, len(body))
    command = parse_transaction(body, limits)
    return Write(command, partial(_encode, command), len(body))


def _encode(command: Transaction, call: Call, result: TransactionDone) -> Answer:
    return Answer(200, encode_json(transaction_body(result, command)))


transact: Final = Planned(_receive, _decode)
