"""`POST /v1/txn`."""

from __future__ import annotations

from functools import partial

from raftkv.api.request import Call, refuse_media_type
from raftkv.api.writes import write
from raftkv.kv.operations.transaction import TransactionDone
from raftkv.rest.bodies import parse_transaction
from raftkv.service.kv_service import LONG_BYTES
from raftkv.wire.parsing import body_too_large
from raftkv.wire.responses import JSON, Answer, json_answer, transaction_body


async def transact(call: Call) -> Answer:
    refuse_media_type(call, JSON)
    limits = call.limits
    too_large = partial(body_too_large, limits)
    call.body.check_length(limits.body_bytes_max, too_large)
    if not call.passes_on:  # otherwise this node first reads and checks the transaction
        call.service.check_leads(keyed="Idempotency-Key" in call.headers)
    body = await call.body.read(limits.body_bytes_max, too_large)
    if len(body) > LONG_BYTES:
        await call.turn()
    command = parse_transaction(body, limits)
    result = await write(call, command, size_bytes=len(body))
    assert isinstance(result, TransactionDone)
    return json_answer(200, transaction_body(result, command))
