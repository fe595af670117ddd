"""Requests to raftkv's own API. The status, every header and the body of each response count."""

from __future__ import annotations

import http.client
import json
import re
import socket
from pathlib import Path
from string import Template
from typing import Any

from tests.releases.history import MixedCluster
from tests.releases.workload.observing import describe, describe_text, steps
from tests.support.waiting import HANG_S, wait_until

# After the request, and separated by " | ", come any of: a body, headers, "at NODE" for another node than the
# leader, "N lines" to read of a stream, "NAME=FIELD" to remember a field or a header, "until FIELD VALUE" to
# poll, "only FIELD …" for a response whose other fields depend on timing, and "no body" if only the body of
# an error is the same in every run. $CLOSED is an address that refuses connections.
# Revision 2 has created the administrator's token.
STEPS = r"""
PUT /v1/kv/a | one
PUT /v1/kv/a?prev=true | two | Content-Type: text/plain
GET /v1/kv/a
HEAD /v1/kv/a
GET /v1/kv/a?format=json | Request-Id: mine
GET /v1/kv?key=a
GET /v1/kv/a?revision=3&format=json
GET /v1/kv/a?revision=999
GET /v1/kv/a | Range: bytes=1-
GET /v1/kv/a | Range: bytes=9-
GET /v1/kv/a | If-None-Match: "4"
GET /v1/kv/a?after=2
GET /v1/kv/a?consistency=stale&min_revision=4 | at n2
GET /v1/kv/a?consistency=sometimes
GET /v1/kv/a?unknown=1
GET /v1/kv/missing
PATCH /v1/kv/a
OPTIONS /v1/kv/a
GET /v1/nothing
PUT /v1/kv/a | no | If-Match: "2"
PUT /v1/kv/a | no | If-None-Match: *
PUT /v1/kv/a?if_revision=4 | three
PUT /v1/kv/a | no | Content-MD5: AAAAAAAAAAAAAAAAAAAAAA==
PUT /v1/kv/a | no | Content-Encoding: br
PUT /v1/kv/a | no | Origin: https://other.example
PUT /v1/kv/$LONG | no
POST /v1/kv/a?op=append | !
POST /v1/kv/a?op=incr
POST /v1/kv/a?op=unknown
POST /v1/kv/n?op=incr
POST /v1/kv/n?op=incr&by=-5 | Idempotency-Key: once
POST /v1/kv/n?op=incr&by=-5 | Idempotency-Key: once
POST /v1/kv/n?op=incr&by=-6 | Idempotency-Key: once
GET /v1/kv/n
PUT /v1/kv?key_base64=/w== | bytes
PUT /v1/kv/d/1 | {"a": 1}
PUT /v1/kv/d/2/x
PUT /v1/kv/d/%C3%BC | forwarded | at n2
PUT /v1/kv/d/4 | no | at n2 | Raftkv-Route: redirect
PUT /v1/kv/d/4 | no | at n2 | Raftkv-Route: local
GET /v1/kv/d/1 | at n3
GET /v1/kv
GET /v1/kv?prefix=d/&limit=2 | CURSOR=next_cursor
GET /v1/kv?prefix=d/&limit=2&cursor=$CURSOR
GET /v1/kv?prefix=d/&delimiter=/&keys_only=true
GET /v1/kv?start=a&end=d/2/x | Accept: application/x-ndjson
GET /v1/kv?limit=0
GET /v1/kv?limit=1000000
GET /v1/kv?prefix=d/&revision=10
GET /v1/kv?prefix=d/&descending=true&limit=2
GET /v1/kv?glob=d/*/x
GET /v1/usage?prefix=d/&depth=2&by=keys
POST /v1/txn | {"compare": [{"key": "a", "target": "version", "op": "==", "value": 4}],
  "success": [{"put": {"key": "t", "value": "1"}}, {"incr": {"key": "n"}}, {"get": {"key": "t"}},
  {"append": {"key": "a", "value": "?"}}, {"delete": {"key": "d/1"}}, {"get": {"key": "missing"}}]}
POST /v1/txn | {"compare": [{"key": "a", "target": "value", "op": "==", "value": "no"}],
  "failure": [{"get": {"key": "a"}}]}
POST /v1/txn | {"compare": [{"key": "n", "target": "value", "value": "-3"}],
  "success": [{"get": {"prefix": "d/"}}]}
POST /v1/txn | {"success": [{"unknown": {}}]}
POST /v1/txn | {} | Content-Type: text/plain
POST /v1/batch | {"key": "b", "value": "1"} | Content-Type: application/x-ndjson
POST /v1/batch | {"op": "incr", "key": "a"} | Content-Type: application/x-ndjson
GET /v1/export
GET /v1/history?prefix=&previous=true
GET /v1/history?key=a&limit=2
GET /v1/watch?key=a&after=2&previous=true | Accept: application/x-ndjson | 3 lines
GET /v1/watch?prefix=d/&initial=true | Accept: application/x-ndjson | 1 lines
GET /v1/watch?prefix=d/&initial=true | Accept: application/x-ndjson | Raftkv-Heartbeat: 1 | 1 lines
GET /v1/watch?prefix=d/&after=2&types=delete | 6 lines
DELETE /v1/history?before=4
GET /v1/kv/a?revision=2
GET /v1/watch?key=a&after=1
DELETE /v1/kv/b?prev=true
DELETE /v1/kv/b
DELETE /v1/kv/a?if_revision=1
DELETE /v1/kv?prefix=d/&limit=1
DELETE /v1/kv

POST /v1/leases | {"ttl": "1d"} | LEASE=id
POST /v1/leases | {"ttl": 0}
PUT /v1/kv/leased?lease=$LEASE | v
GET /v1/kv/leased?format=json
GET /v1/leases
GET /v1/leases/$LEASE
POST /v1/leases/$LEASE/keepalive
POST /v1/locks/job | {"lease": "$LEASE", "value": "me"} | FENCE=token
POST /v1/locks/job | {"ttl": "1d", "wait": 0}
GET /v1/locks/job
PUT /v1/kv/fenced?lock=job&token=$FENCE | v
PUT /v1/kv/fenced?lock=job&token=1 | no
POST /v1/leases/$LEASE/keepalive | Raftkv-Lock-Name: job | Raftkv-Lock-Token: $FENCE
DELETE /v1/locks/job?token=$FENCE
POST /v1/leases/$LEASE/keepalive | at n2 | Raftkv-Lock-Name: job | Raftkv-Lock-Token: $FENCE
GET /v1/locks/job
POST /v1/locks/defaults | {} | OWN=lease
DELETE /v1/leases/$OWN
POST /v1/elections/db | {"ttl": "1d", "value": "me"} | FENCE=token
GET /v1/elections/db
DELETE /v1/elections/db?token=$FENCE
DELETE /v1/leases/$LEASE
GET /v1/leases/$LEASE
POST /v1/leases/$LEASE/keepalive
PUT /v1/kv/leased?lease=$LEASE | no
GET /v1/history?key=leased
PUT /v1/kv/expiring?ttl=1d | v
GET /v1/kv/expiring?format=json | only key version mod_revision
POST /v1/kv/expiring?op=touch&ttl=2d
POST /v1/kv/missing?op=touch&ttl=1d
PUT /v1/kv/expiring?ttl=1d | v

PUT /v1/roles/readers | {"grants": [{"role": "read", "prefix": "d/"}]}
GET /v1/roles
POST /v1/tokens | {"name": "app", "grants": [{"role": "readers"}], "rate": 100} | TOKEN=token | ID=id
GET /v1/tokens/self | Authorization: Bearer $TOKEN
GET /v1/kv?prefix=d/ | Authorization: Bearer $TOKEN
GET /v1/kv/a | Authorization: Bearer $TOKEN
PUT /v1/kv/d/5 | no | Authorization: Bearer $TOKEN
GET /v1/tokens | Authorization: Bearer $TOKEN
GET /v1/kv/a | Authorization:
DELETE /v1/tokens/$ID | at n2
GET /v1/kv/a | Authorization: Bearer $TOKEN
DELETE /v1/tokens/$ID
DELETE /v1/roles/readers
DELETE /v1/roles/readers
GET /v1/tokens/self | only name grants | ID=id
DELETE /v1/tokens/$ID
POST /v1/tokens | {"name": "who", "grants": [{"role": "read", "prefix": ""}],
  "identity": {"issuer": "i", "subject": "s"}}
POST /v1/tokens | {"name": "who", "grants": [{"role": "read", "prefix": ""}],
  "identity": {"issuer": "i", "subject": "s"}}
POST /v1/tokens | {"name": "no", "grants": [{"role": "unknown"}]}
POST /v1/tokens | {"name": "w", "grants": [{"role": "write", "prefix": "w/"}], "expires_in_seconds": 86400}
  | TOKEN=token
PUT /v1/kv/w/1 | v | Authorization: Bearer $TOKEN
GET /v1/kv/w/1 | Authorization: Bearer $TOKEN
GET /v1/kv | Authorization: Bearer $TOKEN
POST /v1/txn | {"success": [{"put": {"key": "w/1", "value": ""}}, {"get": {"key": "a"}}]}
  | Authorization: Bearer $TOKEN
POST /v1/batch | {"key": "a", "value": "no"} | Content-Type: application/x-ndjson
  | Authorization: Bearer $TOKEN
GET /v1/kv/a | Authorization: Bearer wrong
GET /v1/kv/a | Authorization: Basic YTpi
PUT /v1/roles/read | {"grants": []}

POST /v1/leases | {"ttl": "1d", "id": "a1"} | Idempotency-Key: lease
POST /v1/leases | {"ttl": "1d", "id": "a1"} | Idempotency-Key: lease
POST /v1/leases | {"ttl": "1d", "id": "a1"}
POST /v1/leases | {"ttl": 86400, "id": "a2"}
POST /v1/leases | {"ttl": "24h", "id": "a3"}
GET /v1/leases?limit=2 | CURSOR=next_cursor
GET /v1/leases?limit=1&cursor=$CURSOR
GET /v1/leases/a1 | at n2
POST /v1/locks/a%2Fb | {"lease": "a1"} | FENCE=token
POST /v1/locks/a%2Fb | {"lease": "a1"}
POST /v1/txn?lock=a/b&token=$FENCE | {"success": [{"put": {"key": "g/1", "value": "1", "lease": "a2"}}]}
POST /v1/txn?lock=a/b&token=1 | {"success": [{"delete": {"key": "g/1"}}]}
POST /v1/batch?lock=a/b&token=1 | {"key": "g/1", "value": "no"} | Content-Type: application/x-ndjson
POST /v1/kv/g/1?op=incr&lock=a/b&token=1
DELETE /v1/kv/g/1?lock=a/b&token=1
DELETE /v1/kv?prefix=g/&lock=a/b&token=1
DELETE /v1/locks/a%2Fb?token=1
POST /v1/elections/db | {"lease": "a1", "value": "me"}
POST /v1/elections/db | {"lease": "a2", "wait": 0}
DELETE /v1/leases/a1
GET /v1/elections/db
POST /v1/kv/g/1?op=touch&lease=a3
DELETE /v1/leases/a2
DELETE /v1/leases/a3

PUT /v1/kv?key=g/1 | 0123456789 | If-None-Match: * | TAG=ETag | REVISION=revision
GET /v1/kv/g/1 | Range: bytes=2-4 | If-Range: $TAG
GET /v1/kv/g/1 | Range: bytes=2-4 | If-Range: "1"
GET /v1/kv/g/1 | Range: bytes=-3
GET /v1/kv/g/1 | Range: bytes=8-99
GET /v1/kv/g/1 | Range: bytes=0-1,3-4
GET /v1/kv/g/1 | If-Match: "1"
GET /v1/kv/g/1 | If-Match: *
GET /v1/kv/g/1 | If-None-Match: W/$TAG
GET /v1/kv/g/1 | If-None-Match: "1", $TAG
GET /v1/kv/g/1 | If-None-Match: *
GET /v1/kv/g/1?after=$REVISION&timeout=50ms
GET /v1/kv?prefix=g/&after=$REVISION&timeout=50ms
GET /v1/kv?prefix=g/&after=2
GET /v1/kv?prefix=g/&after=9
GET /v1/kv/g/1?consistency=stale&max_staleness_ms=60000
HEAD /v1/kv/missing
HEAD /v1/kv?prefix=g/
PUT /v1/kv/g/1 | no | If-Match: W/$TAG
PUT /v1/kv/g/1 | 9223372036854775807 | If-Match: $TAG
POST /v1/kv?key=g/1&op=incr
POST /v1/kv?key=g/1&op=append&if_revision=1 | no
POST /v1/kv?key=g/2&op=append | new | Content-Type: text/plain
PUT /v1/kv/g/3 | no | If-Match: *
PUT /v1/kv/g/3?if_revision=0 | <p> | Content-Type: text/html
GET /v1/kv/g/3
PUT /v1/kv/g/4%20+%2F//x | v | at n3 | Idempotency-Key: forwarded
PUT /v1/kv/g/4%20+%2F//x | v | at n2 | Idempotency-Key: forwarded
GET /v1/kv?prefix=g/&limit=2 | Accept: application/x-ndjson | CURSOR=Raftkv-Next-Cursor
DELETE /v1/kv?key=g/3 | If-Match: *
GET /v1/kv?prefix=g/&limit=2&cursor=$CURSOR | Accept: application/x-ndjson
GET /v1/kv?delimiter=/&limit=2 | CURSOR=next_cursor
GET /v1/kv?delimiter=/&limit=2&cursor=$CURSOR
GET /v1/kv?prefix_base64=/w==
GET /v1/kv?start_base64=Zy8y&end_base64=aA==
GET /v1/kv?key_base64=/w==&format=json
GET /v1/export?prefix=g/
GET /v1/export?prefix_base64=/w==
GET /v1/history?start=g/2&end=g/4
GET /v1/watch?start=g/2&end=g/4&types=put | Last-Event-ID: $REVISION | 6 lines
POST /v1/txn | {"compare": [{"key": "g/1", "target": "mod_revision", "op": ">", "value": $REVISION},
  {"key": "g/1", "target": "create_revision", "op": "<", "value": 9999},
  {"key": "g/2", "target": "value", "op": "!=", "value": "old"}], "success": [{"get": {"key": "g/2"}}]}
POST /v1/txn | {"success": [{"put": {"key": "g/5", "value": "no"}}, {"incr": {"key": "g/2"}}]}
POST /v1/txn | {
POST /v1/batch | { | Content-Type: application/x-ndjson
POST /v1/batch | {"key": "g/1", "value": "no", "if_revision": 1} | Content-Type: application/x-ndjson
POST /v1/batch | {"op": "delete", "key": "g/1"} | Content-Type: application/x-ndjson
DELETE /v1/kv?start=g/&end=g/4
DELETE /v1/history?before=2
DELETE /v1/history?before=99999

POST /v1/queues/add?queue=post | one
POST /v1/queues/add?queue_base64=cG9zdA== | two
POST /v1/queues/claim?queue=post | {"ttl": "1d"} | LEASE=job.lease | FENCE=job.token
POST /v1/queues/release?queue=post&lease=$LEASE&token=$FENCE | {"error": "not started"}
POST /v1/queues/claim?queue=post | {"ttl": "1d"} | LEASE=job.lease | FENCE=job.token
POST /v1/queues/complete?queue=post&lease=$LEASE&token=$FENCE
POST /v1/queues/complete?queue=post&lease=$LEASE&token=$FENCE
POST /v1/queues/claim?queue=post | {"ttl": "1d", "protect_last_attempt": true}
  | LEASE=job.lease | FENCE=job.token
POST /v1/queues/fail?queue=post&lease=$LEASE&token=$FENCE | {"error": "why", "attempts_max": 1}
POST /v1/queues/add?queue=post&delay=1d | later
POST /v1/queues/claim?queue=post | {"wait": 0}
POST /v1/queues/add?queue=post&idempotency_ttl=1h | three | Idempotency-Key: job
POST /v1/queues/add?queue=post&idempotency_ttl=1h | three | Idempotency-Key: job
POST /v1/queues/add?queue=post | four
POST /v1/queues/claim?queue=post | {"ttl": "1d"} | LEASE=job.lease | FENCE=job.token
POST /v1/queues/next?queue=post&lease=$LEASE&token=$FENCE | {"ttl": "1d", "lease": "$LEASE"}
POST /v1/queues/next?queue=post&lease=$LEASE&token=$FENCE | {"ttl": "1d", "attempts_max": 3}
  | LEASE=job.lease | FENCE=job.token
POST /v1/queues/next?queue=post&lease=$LEASE&token=$FENCE | {"ttl": "1d"}
POST /v1/queues/next?queue=post&lease=$LEASE&token=$FENCE | {"ttl": "1d"}
DELETE /v1/kv?prefix=post/

GET /v1/status | only name role leader ready revision keys
GET /v1/kv/a | at n2
GET /v1/status | at n2 | only name role leader ready revision keys
GET /v1/cluster/values
POST /v1/cluster/members?dry_run=true
  | {"name": "n2", "peer": "127.0.0.1:1", "client_url": "http://127.0.0.1:1"}
DELETE /v1/cluster/members/n9
POST /v1/cluster/leader | {"to": "n9"}
GET /v1/snapshots/missing
GET /v1/operations/missing
"""
# Only their presence counts. The length grows with each new field.
VARYING_HEADERS = ("date", "request-id", "raftkv-term", "content-length", "server", "raftkv-next-cursor")


def observe(cluster: MixedCluster, table: str = STEPS) -> dict[str, Any]:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        variables = {"LONG": "k" * 4097, "CLOSED": f"127.0.0.1:{closed.getsockname()[1]}"}
        observed = {name: send(cluster, line, variables) for name, line in steps(table)}
    return json.loads(json.dumps(observed).replace(variables["CLOSED"], "CLOSED"))


def observe_audit(path: Path) -> dict[str, list[str]]:
    """Returns the fields of the audit log's line for each route. The setup may have called one more."""
    lines = re.findall(r'(?m)^\S+ (\w+ \S+ \w+) (.*what="(\w+ /v1/.*?)".*)$', path.read_text())
    assert lines
    events = (
        (f"{event} {route}", fields) for event, fields, route in lines if "/cluster/leader" not in route
    )
    return {event: re.findall(r"(\w+)=", fields) for event, fields in events}


def send(cluster: MixedCluster, line: str, variables: dict[str, Any]) -> dict[str, Any]:
    request, *parts = Template(line).substitute(variables).split(" | ")
    headers, remembered = {"Authorization": f"Bearer {cluster.token}"}, {}
    node, body, lines, fields, until = "n1", None, None, None, None
    for part in parts:
        if match := re.fullmatch(r"([A-Z][\w-]+): ?(.*)", part):
            headers[match[1]] = match[2]
        elif match := re.fullmatch(r"([A-Z]+)=([\w.-]+)", part):
            remembered[match[1]] = match[2]
        elif match := re.fullmatch(r"(\d+) lines", part):
            lines = int(match[1])
        elif part.startswith("at "):
            node = part.removeprefix("at ")
        elif part.startswith("only "):
            fields = part.split()[1:]
        elif part.startswith("until "):
            until = part.split()[1:]
        elif part != "no body":
            body = part.encode()
            if part.startswith("{"):
                headers.setdefault("Content-Type", "application/json")

    def attempt() -> tuple[http.client.HTTPResponse, str] | None:
        response, text = fetch(cluster.api_port(node), request, body, headers, lines)
        if response.status == 429 and _field(text, "code") == "overloaded":
            return None  # On a busy machine, a short timeout can end before the node begins the request.
        return None if until and _field(text, until[0]) != until[1] else (response, text)

    response, text = wait_until(attempt, line)
    variables |= {
        name: response.getheader(field) or _field(text, field) for name, field in remembered.items()
    }
    varying = VARYING_HEADERS
    if fields:
        text = json.dumps({field: _field(text, field) for field in fields})
    elif "no body" in parts and response.status < 400:
        text, varying = "", (*varying, "etag", *["location"] * (response.status == 202))
    described = {
        name.lower(): None if name.lower() in varying else describe(value)
        for name, value in response.getheaders()
    }
    if allowed := response.getheader("Access-Control-Allow-Headers"):
        described["access-control-allow-headers"] = allowed.split(", ")  # The list may grow.
    return {"status": response.status, "headers": described, "body": describe_text(text)}


def _field(text: str, path: str) -> Any:
    """A missing field does not end the workload, but shows as a difference."""
    try:
        value = json.loads(text)
        for name in path.split("."):
            value = value[int(name) if name.isdigit() else name]
    except (LookupError, ValueError):
        return "missing"
    return value


def fetch(
    port: int, request: str, body: bytes | None, headers: dict[str, str], lines: int | None = None
) -> tuple[http.client.HTTPResponse, str]:
    """Leaves out empty headers. Reads the whole response, or this many lines of a stream."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_S)
    try:
        connection.request(*request.split(), body, {name: value for name, value in headers.items() if value})
        with connection.getresponse() as response:
            endless = response.status == 200 and (lines or "/v1/watch" in request)
            data = b"".join(response.readline() for _ in range(lines or 0)) if endless else response.read()
        return response, data.decode(errors="replace")
    finally:
        connection.close()
