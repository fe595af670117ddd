"""The table of error codes. `tests/unit/project/test_advice.py` requires a test of each remedy."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.api.rest.openapi.errors import STATUS_BY_CODE, examples
from scripts.generate.reference_docs.markdown import code_spans, table

_WAIT = "Retry after the delay in `Retry-After`."
_STORAGE = "See [Storage outages](../deploy/tiered-storage.md#storage-outages)."
REMEDIES = {
    "no_leader": f"{_WAIT} If it persists, run `raftkv status`.",
    "overloaded": _WAIT,
    "rate_limited": _WAIT,
    "not_ready": "Query `/readyz?verbose` to find the failing check.",
    "draining": "Use another node.",
    "too_stale": "Use another node.",
    "transfer_failed": "Check in `raftkv member list` that the target is a running, up-to-date voter.",
    "in_flight": "Retry.",
    "idempotency_mismatch": "Use a new key.",
    "idempotency_expired": "Read the current value before you write again. Only "
    "[sequence numbers](limits.md#idempotency-keys) get this error.",
    "unauthenticated": "Check that the token is valid, and is not "
    "[dropped by a redirect](../guide/http-api.md#redirection).",
    "forbidden": "Use a token with the required [grant](../deploy/tokens-and-roles.md#permissions). The "
    "response lists the current ones.",
    "not_audited": "Make the node's `--audit-file` writable.",
    "token_not_found": "Check `raftkv token list`. It may already be revoked.",
    "last_admin": "First create another administrator token that does not expire.",
    "too_many_tokens": "Revoke unused tokens. Expired ones do not count toward the "
    "[limit](limits.md#tokens-and-roles).",
    "too_many_leases": "Revoke leases, or rewrite some keys without a TTL.",
    "over_quota": "Use less of the resource that the error names, or increase the "
    "[quota](../deploy/multi-tenancy.md#quotas).",
    "quota_exceeded": "Delete keys, or increase `--quota-bytes`, or the "
    "[`--memory-bytes-max`](limits.md#members-memory-and-disk) from which it is derived.",
    "disk_space_low": "Delete keys, or [add disk space](../operate/troubleshooting.md#disk-full).",
    "memory_low": "Delete keys, or add memory.",
    "store_unavailable": _STORAGE,
    "value_lost": _STORAGE,
}


def error_codes() -> Iterator[str]:
    rows = sorted(STATUS_BY_CODE.items(), key=lambda pair: (pair[1].status, pair[0]))
    unknown = (code for code, example in examples().items() if example["value"]["outcome"] == "unknown")
    yield "## Error codes"
    yield (
        "An [error](../guide/http-api.md#errors) is returned as `application/problem+json`. Check its "
        f"`outcome` before you retry a write. It is `unknown` for {code_spans(unknown)}, and otherwise "
        "`not_applied`."
    )
    yield table(
        ("code", "description", "remedy"),
        ((f"{row.status} `{code}`", row.title, REMEDIES.get(code, "")) for code, row in rows),
    )
    yield (
        "Statuses 413, 414 and 431 mean that a request exceeds a [limit](limits.md). etcd clients report 413 "
        "as `etcdserver: request is too large`, and 507 as `mvcc: database space exceeded`. If `compacted` "
        "occurs while the `history_cut` alarm is active, "
        "[compact more often or increase the history limits](../operations.md#alert-raftkvhistorycut)."
    )
