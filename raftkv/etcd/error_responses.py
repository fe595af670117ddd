"""Converts the pipeline's error responses, which are problem documents, to what etcd's clients expect.

The conversion starts from a response and not from an exception, because the error of a relayed call was
raised on the leader. `errors.py` has the table of codes and strings.
"""

from __future__ import annotations

import msgspec

from raftkv.api.request import Request
from raftkv.errors import Forbidden
from raftkv.etcd.errors import HTTP_STATUS, NO_USER, Code, Status, grpc_status
from raftkv.wire.problems import PROBLEM
from raftkv.wire.responses import JSON, Response, encode_json


def response_status(request: Request, response: Response) -> Status:
    """Converts an error response to etcd's status."""
    if response.content_type != PROBLEM:  # from a proxy in front of the leader
        return Status(Code.UNAVAILABLE, f"the leader's address responded with HTTP status {response.status}")
    problem = msgspec.json.decode(response.body)
    if problem["code"] == "unauthenticated" and "Authorization" not in request.headers:
        certificate = request.connection.certificate
        # Over gRPC, etcd takes any common name as a user, and `etcdctl endpoint health` relies on this error.
        if certificate is not None and certificate.common_name and JSON not in request.route.produces:
            return grpc_status(Forbidden.code, problem["detail"])
        return Status(Code.INVALID_ARGUMENT, NO_USER)
    return grpc_status(problem["code"], problem["detail"])


def render_etcd_error(request: Request, response: Response) -> Response:
    """Converts an error to the gateway's format. A relaying node gets it unchanged, to decide on a retry."""
    if (
        response.content_type != PROBLEM
        or JSON not in request.route.produces
        or "Raftkv-Forwarded-By" in request.headers
    ):
        return response
    code, message = response_status(request, response)
    body = {"error": message, "code": int(code), "message": message}
    return Response(HTTP_STATUS[code], encode_json(body), JSON, response.headers, response.close)
