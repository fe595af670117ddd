"""A curl example for each operation of the HTTP API, for the cluster that `raftkv up` starts.

Methods, paths and bodies come from the tables behind the OpenAPI document. This file adds what makes them
runnable: arguments, and the commands that create and remove whatever a request refers to. A route that needs
none of that needs no entry here. `tests/cluster/test_api_examples.py` runs every example.
"""

from __future__ import annotations

import json
import re
import shlex
import textwrap
from dataclasses import dataclass

from raftkv.api.pipeline.routes import ROUTES
from raftkv.api.rest.openapi.examples import REQUESTS
from raftkv.api.rest.openapi.paths import ANY_TYPE

URL = "http://127.0.0.1:8400"
WIDTH = 100
ROUTE_BY_OPERATION = {route.name: route for route in ROUTES}


@dataclass(frozen=True, slots=True)
class Example:
    request: str
    setup: tuple[str, ...] = ()
    cleanup: tuple[str, ...] = ()
    note: str = ""

    @property
    def script(self) -> str:
        return "\n".join((*self.setup, self.request, *self.cleanup))


def example(operation: str) -> Example:
    """Returns the example for an `operationId`."""
    return _EXAMPLES.get(operation) or Example(_curl(operation))


def _curl(operation: str, *path: str, query: str = "", body: object = None) -> str:
    """`path` fills the route's template. `body` replaces the OpenAPI example, and "" sends no body."""
    route = ROUTE_BY_OPERATION[operation]
    template, count = re.subn(r"\{\w+\}", "{}", route.template)
    if count != len(path):
        raise ValueError(f"the curl example of {operation} needs values for {route.template}")
    url = URL + template.format(*path) + (f"?{query}" if query else "")
    words = ["curl", "-sS"]
    has_body = route.body is not None and body != ""
    if route.method != ("POST" if has_body else "GET"):
        words += ["-X", route.method]
    words.append(f'"{url}"' if query or "$" in url else url)
    lines = [" ".join(words)]
    if has_body:
        body = REQUESTS[route.name].example if body is None else body
        text = body.rstrip("\n") if isinstance(body, str) else json.dumps(body)
        if route.body != ANY_TYPE:
            lines[0] += f" -H 'Content-Type: {route.body}'"
        lines.append(f"--data-binary {shlex.quote(text)}")
    line = " ".join(lines)
    return line if len(line) <= WIDTH else " \\\n  ".join(lines)


def _save(variable: str, command: str, field: str = "id") -> str:
    return f"{variable}=$({command} | jq -r .{field})"


def _function(name: str, *commands: str) -> str:
    return f"{name}() {{\n" + textwrap.indent("\n".join(commands), "  ") + "\n}"


def _of(
    operation: str,
    *path: str,
    query: str = "",
    body: object = None,
    options: str = "",
    setup: tuple[str, ...] = (),
    cleanup: tuple[str, ...] = (),
    note: str = "",
) -> tuple[str, Example]:
    request = f"{_curl(operation, *path, query=query, body=body)} {options}".rstrip()
    return operation, Example(request, setup, cleanup, note)


def _create_administrator(name: str) -> str:
    body = {"name": name, "grants": [{"role": "admin", "prefix": "builds/"}]}
    return _save(name.upper(), _curl("create_token", body=body))


_PUT = (_curl("put_key", "hello"),)
_GRANT_LEASE = (_save("LEASE", _curl("grant_lease")),)
_ADD_JOB = (_curl("add_job", query="queue=mail"),)
_CLAIM_QUERY = r"""| jq -r '.job | "lease=\(.lease)&token=\(.token)"'"""
CLAIM_FUNCTION = _function(
    "new_claim",
    f"{_ADD_JOB[0]} > /dev/null",
    f"{_curl('claim_job', query='queue=mail', body={'ttl': '10s'})} {_CLAIM_QUERY}",
)
_CREATE_TOKEN = (_save("ID", _curl("create_token")),)
_REVOKE_TOKEN = (_curl("revoke_token", "$ID"),)
_DEMOTE = (_curl("demote_member", "n3"),)
_START_SNAPSHOT = (_save("OPERATION", _curl("create_snapshot")),)
_POLL = _curl("get_operation", "$OPERATION")
SNAPSHOT_FUNCTION = _function(
    "new_snapshot",
    *_START_SNAPSHOT,
    f"while {_POLL} | grep -q running; do sleep 0.1; done",
    f"{_POLL} | jq -r .result.id",
)
_LOCAL_MEMBER = {"name": "n4", "peer": "127.0.0.1:8431", "client_url": "http://127.0.0.1:8430"}
_DRY_RUN = "dry_run=true"
_PREVIEW = "Remove `dry_run=true` to apply the change."

_EXAMPLES = dict(
    [
        _of("get_key", "hello", setup=_PUT),
        _of("put_key", "hello"),
        _of("delete_key", "hello"),
        _of("change_key", "visits", query="op=incr&by=1", body=""),
        _of("list_keys", query="prefix=hello&limit=10", setup=_PUT),
        _of("delete_prefix", query="prefix=job/"),
        _of("transact", setup=(_curl("put_key", "lock", body="me"),)),
        _of("get_lease", "$LEASE", setup=_GRANT_LEASE),
        _of("end_lease", "$LEASE", setup=_GRANT_LEASE),
        _of("keep_lease", "$LEASE", setup=_GRANT_LEASE),
        _of("take_lock", "deploy"),
        _of("get_lock", "deploy"),
        _of(
            "release_lock",
            "report",
            query="token=$FENCING_TOKEN",
            setup=(_save("FENCING_TOKEN", _curl("take_lock", "report"), "token"),),
        ),
        _of("add_job", query="queue=mail"),
        _of("claim_job", query="queue=mail", setup=_ADD_JOB),
        *(
            _of(f"{how}_job", query="queue=mail&$(new_claim)")
            for how in ("complete", "next", "fail", "release")
        ),
        _of("get_queue_stats", query="queue=mail"),
        _of("watch", query="key=hello&initial=true", options="--no-buffer", note="Press Ctrl-C to stop."),
        _of("get_history", query="key=hello&limit=10"),
        _of(
            "compact_history",
            query="before=$REVISION",
            setup=(_save("REVISION", _curl("status"), "revision"),),
            note="This example permanently discards all history before the current revision.",
        ),
        _of("add_member", query=_DRY_RUN, body=_LOCAL_MEMBER, note=_PREVIEW),
        _of("remove_member", "n3", query=_DRY_RUN, note=_PREVIEW),
        _of("promote_member", "n3", setup=_DEMOTE),
        _of("demote_member", "n3", query=_DRY_RUN, note=_PREVIEW),
        _of(
            "replace_member",
            "n2",
            query=_DRY_RUN,
            body={"by": "n3"},
            setup=_DEMOTE,
            cleanup=(_curl("promote_member", "n3"),),
            note="This example temporarily demotes n3 to a learner, and previews replacing n2 with it.",
        ),
        _of("revoke_token", "$ID", setup=_CREATE_TOKEN),
        _of(
            "hand_over_tokens",
            "alice",
            setup=(_create_administrator("alice"), _create_administrator("bob")),
            cleanup=(_curl("revoke_token", "$ALICE"), _curl("revoke_token", "$BOB")),
        ),
        _of("set_role", "builder"),
        _of("delete_role", "builder", setup=(_curl("set_role", "builder"),)),
        _of("set_prefix_quota", query="prefix=shop/"),
        _of(
            "delete_prefix_quota",
            query="prefix=shop/",
            setup=(_curl("set_prefix_quota", query="prefix=shop/"),),
        ),
        _of("set_token_quota", "$ID", setup=_CREATE_TOKEN, cleanup=_REVOKE_TOKEN),
        _of(
            "delete_token_quota",
            "$ID",
            setup=(*_CREATE_TOKEN, _curl("set_token_quota", "$ID")),
            cleanup=_REVOKE_TOKEN,
        ),
        _of("get_snapshot", "$(new_snapshot)"),
        _of("get_snapshot_manifest", "$(new_snapshot)"),
        _of("get_snapshot_chunk", "$(new_snapshot)", "0", options="--output chunk-0"),
        _of(
            "delete_snapshot",
            "$OLDER",
            setup=("OLDER=$(new_snapshot)", *_PUT, "new_snapshot"),
            note="The newest local snapshot cannot be deleted, so this example first takes a second one.",
        ),
        _of("verify_snapshot", "$(new_snapshot)"),
        _of("get_operation", "$OPERATION", setup=_START_SNAPSHOT),
        _of("console_file", "icon.svg"),
    ]
)
