"""Requests that operate a cluster, or that meet it in trouble. The steps have the form of those in `rest.py`.

They run apart from those, because they would disturb the counters.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.releases.history import Build, MixedCluster
from tests.releases.workload import rest
from tests.support.waiting import wait_until

OPERATIONS = r"""
GET /v1/status | only name role leader ready
GET /v1/status | only restored competing_clusters expired_predecessors auto_restore.enabled auto_restore.join
GET /v1/limits | no body
GET /v1/cluster | no body
GET /v1/cluster?view=leader | at n2 | no body
GET /metrics | no body
GET /openapi.json | no body
GET /docs | no body
GET / | no body | TAG=ETag
GET / | If-None-Match: $TAG | no body
GET /console/icon.svg | no body | TAG=ETag
GET /console/icon.svg | If-None-Match: $TAG | no body
GET /livez | Authorization:
GET /livez?verbose | Authorization:
GET /livez/serializable_read | Authorization:
GET /readyz | Authorization:
GET /readyz?verbose | Authorization:
GET /readyz?verbose&exclude=linearizable_read | Authorization:
GET /readyz/linearizable_read | Authorization:
GET /readyz/unknown | Authorization:
HEAD /readyz | Authorization:
GET /startupz | Authorization:
GET /startupz?verbose | Authorization:
GET /health | Authorization:
GET /health?serializable=true&exclude=NOSPACE | Authorization:
GET /version | Authorization:

PUT /v1/quotas/prefix?prefix=full/ | {"keys_max": 1, "bytes_max": 100}
PUT /v1/kv/full/1 | v
PUT /v1/kv/full/2 | no
POST /v1/tokens | {"name": "bounded", "grants": [{"role": "write", "prefix": "full/"}]} | TOKEN=token | ID=id
PUT /v1/quotas/tokens/$ID | {"leases_max": 0, "watches_max": 0}
POST /v1/leases | {"ttl": "1d"} | Authorization: Bearer $TOKEN
GET /v1/quotas
GET /v1/quotas?room=true | no body
GET /v1/usage?prefix=full/&leased=true
DELETE /v1/quotas/tokens/$ID
DELETE /v1/quotas/prefix?prefix=full/
POST /v1/tokens | {"name": "slow", "grants": [{"role": "read", "prefix": ""}], "rate": 1} | TOKEN=token
GET /v1/kv/none | Authorization: Bearer $TOKEN | until code rate_limited | only code retryable outcome

POST /v1/tokens | {"name": "leaver", "grants": [{"role": "admin", "prefix": "h/"}]} | TOKEN=token | ID=id
POST /v1/tokens | {"name": "successor", "grants": [{"role": "admin", "prefix": "h/"}]} | SUCCESSOR=id
POST /v1/tokens | {"name": "job", "grants": [{"role": "read", "prefix": "h/"}]} | Authorization: Bearer $TOKEN
POST /v1/tokens/$ID/handover | {"to": "$SUCCESSOR"} | no body
POST /v1/kv/once?op=incr&idempotency_ttl=1d&ttl=1d | Idempotency-Key: daily
POST /v1/kv/once?op=incr&idempotency_ttl=1d&ttl=1d | Idempotency-Key: daily | at n2
PUT /v1/kv/numbered | 1 | Idempotency-Key: worker/1
PUT /v1/kv/numbered | 2 | Idempotency-Key: worker/2 | Raftkv-Acknowledged: 1
POST /v1/multiplex | {"requests": [{"method": "PUT", "target": "/v1/kv/inner", "body": "MQ=="}]} | no body
GET /v1/kv/inner
GET /v1/locks?prefix=none
GET /v1/elections?prefix=none

POST /v1/snapshots | no body | OPERATION=id
GET /v1/operations/$OPERATION | until state done | only state
GET /v1/snapshots | no body | OLD=snapshots.0.id
PUT /v1/kv/later | v
POST /v1/snapshots | no body | OPERATION=id
GET /v1/operations/$OPERATION | until state done | only state
GET /v1/snapshots/$OLD | no body
GET /v1/snapshots/$OLD/manifest | Raftkv-Snapshot-Format: 5 | no body
GET /v1/snapshots/$OLD/chunks/0 | no body
GET /v1/snapshots/$OLD/chunks/999
POST /v1/snapshots/$OLD/verify | no body | OPERATION=id
GET /v1/operations/$OPERATION | until state done | only state
GET /v1/backups | no body
DELETE /v1/snapshots/$OLD | no body
GET /v1/snapshots/$OLD
POST /v1/snapshots?local=true | no body | OPERATION=id
GET /v1/operations/$OPERATION | until state done | only state

POST /v1/cluster/members?dry_run=true | {"name": "n4", "peer": "$CLOSED", "client_url": "http://$CLOSED"}
POST /v1/cluster/members | {"name": "n4", "peer": "$CLOSED", "client_url": "http://$CLOSED"}
POST /v1/cluster/members/n4/promote?dry_run=true&timeout=0.1
POST /v1/cluster/members/n2/promote
POST /v1/cluster/members/n3/demote?dry_run=true
POST /v1/cluster/members/n3/replace?dry_run=true | {"by": "n2"}
DELETE /v1/cluster/members/n3?dry_run=true
DELETE /v1/cluster/members/n4
POST /v1/cluster/leader | {"to": "n1"}
"""
# The leader has lost one follower, and the other one does not respond.
STALLED = r"""
PUT /v1/kv/a?timeout=0.5 | v
GET /v1/kv/a?timeout=0.1
"""
LEADERLESS = r"""
GET /livez?verbose | at n2
GET /startupz?verbose | at n2
GET /readyz?timeout=0.01 | at n2
GET /readyz?timeout=0.01&verbose | at n2
GET /readyz?timeout=0.01&verbose&exclude=linearizable_read | at n2
GET /health?serializable=true | at n2
GET /v1/status | at n2 | only name leader ready
GET /v1/cluster | at n2 | no body
GET /v1/kv/later?consistency=stale | at n2
GET /v1/kv/later?consistency=stale&max_staleness_ms=1 | at n2
GET /v1/kv/later?consistency=stale&min_revision=99999&timeout=0.01 | at n2
PUT /v1/kv/a?timeout=0.01 | no | at n2 | Raftkv-Route: local
PUT /v1/kv/a?timeout=0.01 | no | at n2 | Raftkv-Route: redirect
"""
# A single node without tokens, whose limits are within reach.
LIMITS = """
--value-bytes-max=5000 --body-bytes-max=20000 --header-bytes-max=8192 --quota-bytes=16000 --list-items-max=2
--transaction-operations-max=2 --delete-keys-max=2 --content-type-bytes-max=32
--allow-origin=https://app.example --allow-host=kv.example
"""
LIMITED = r"""
GET /v1/tokens/self
GET /v1/tokens
GET /v1/kv/a | Host: other.example
PUT /v1/kv/a | no | Host: other.example | Origin: http://other.example | Sec-Fetch-Site: same-origin
GET /v1/kv/a | Host: kv.example
PUT /v1/kv/a | v | Origin: https://app.example
GET /v1/kv/a | Origin: https://app.example
OPTIONS /v1/kv/a | Origin: https://app.example | Access-Control-Request-Method: PUT
OPTIONS /v1/kv/a | Origin: https://other.example | Access-Control-Request-Method: PUT
GET /v1/kv/a | X-One: $LONG | X-Two: $LONG
PUT /v1/kv/a | Transfer-Encoding: gzip
PUT /v1/kv/a | no | Content-Type: application/a-name-that-is-too-long
PUT /v1/kv/a | $LONG$LONG
POST /v1/txn | {} | Content-Length: 20001
POST /v1/txn | {"success": [{"get": {"key": "a"}}, {"get": {"key": "b"}}, {"get": {"key": "c"}}]}
PUT /v1/kv/k/1 | $LONG
POST /v1/kv/k/1?op=append | $LONG
PUT /v1/kv/k/2 | $LONG
PUT /v1/kv/k/3 | $LONG
PUT /v1/kv/k/4 | $LONG
PUT /v1/kv/k/5 | $LONG
POST /v3/maintenance/alarm | {} | no body
GET /health
GET /v1/kv?keys_only=true
DELETE /v1/kv?prefix=k/
DELETE /v1/kv?all=true
PUT /v1/kv/k/5 | $LONG
DELETE /v1/cluster/members/n1
PUT /v1/cluster/values | {"in_store": true} | only mode
PUT /v1/kv/large | $LONG$LONG
HEAD /v1/kv/large
GET /v1/kv/large | Range: bytes=-3
GET /v1/kv/large?format=json
GET /v1/kv?prefix=large
POST /v1/txn | {"success": [{"get": {"key": "large"}}]}
POST /v1/kv/large?op=append | !
"""


def observe_stall(cluster: MixedCluster) -> dict[str, Any]:
    """Expects that n1 leads and n3 has stopped. Leaves n2 alone, and without a leader."""
    rest.observe(cluster, "GET /v1/kv?limit=1 | at n2")  # It catches up for this.
    cluster.pause("n2")
    observed = rest.observe(cluster, STALLED)
    cluster.kill("n1")
    cluster.resume("n2")
    wait_until(lambda: (status := cluster.status("n2")) and not status["leader"], "n2 misses its leader")
    return observed


def observe_limits(build: Build, directory: Path) -> dict[str, Any]:
    settings = [*LIMITS.split(), "--timeout-seconds=60", "--snapshots", (directory / "store").as_uri()]
    with MixedCluster(directory, build, nodes=1, extra_args=settings) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        cluster.wait_level()
        text = json.dumps(rest.observe(cluster, LIMITED))
    return json.loads(text.replace(cluster.api_url("n1"), "URL"))
