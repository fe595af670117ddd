"""Turns one call of a method into a plan for the pipeline, whether it came over gRPC or as JSON."""

from __future__ import annotations

from functools import partial

from google.protobuf.message import DecodeError, Message

from raftkv.api.etcd.conversions import serialized, serialized_stream
from raftkv.api.etcd.encoding import MESSAGE, LargeMessage
from raftkv.api.etcd.errors import TOO_MANY_OPERATIONS, EtcdError
from raftkv.api.etcd.messages_pb2 import TxnRequest
from raftkv.api.etcd.methods import Method
from raftkv.api.etcd.services.transactions import operations_total_max
from raftkv.api.etcd.transport.transaction_size import is_oversized
from raftkv.api.pipeline.request import Request, RequestPlan, Streamed
from raftkv.api.wire.responses import Response
from raftkv.errors import BadRequest


def decode(method: Method, request: Request) -> RequestPlan:
    if method.request is TxnRequest and is_oversized(
        request.whole_body, operations_total_max(request.limits)
    ):
        raise EtcdError(TOO_MANY_OPERATIONS)
    try:
        message = method.request.FromString(request.whole_body)
    except DecodeError as error:
        raise BadRequest(f"body: it is not a {method.request.DESCRIPTOR.name} ({error})") from error
    return plan_call(method, request, message)


def plan_call(method: Method, request: Request, message: Message) -> RequestPlan:
    # etcd's clients expect revisions to remain until they compact them, so their writes switch the cluster to
    # a longer retention.
    if method.keeps_history:
        request.pipeline.service.extend_history_retention()
    plan = None if method.plan is None else method.plan(request, message)
    return plan or partial(_respond, method, request, message)


async def _respond(method: Method, request: Request, message: Message) -> Response | Streamed:
    if method.responses is not None:
        messages = method.responses(request, message)
        first = await anext(messages)  # so that a rejection is audited and counted like any other
        return Streamed(Response(200, content_type=MESSAGE), serialized_stream(first, messages))
    assert method.handler is not None
    response = await method.handler(request, message)
    if isinstance(response, LargeMessage):
        head = Response(200, content_type=MESSAGE)
        return Streamed(head, response.chunks, held_bytes=response.held_bytes, size_bytes=response.size_bytes)
    return Response(200, serialized(response), MESSAGE)
