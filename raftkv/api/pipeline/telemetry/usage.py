"""Who uses what on this node, and how full each quota is: for `/v1/usage/clients`, and as metrics.

There may be thousands of clients and quotas, and Prometheus keeps every series that it has seen. So only the
largest of each kind are exported.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from heapq import nlargest
from typing import Final, NamedTuple

from raftkv.access.caller import ANYONE
from raftkv.api.pipeline.accounting import ClientAccounting, Usage
from raftkv.api.pipeline.scheduler import Scheduler
from raftkv.kv.machine import Machine
from raftkv.kv.quotas import Resource
from raftkv.metrics import Sample

CLIENTS_MAX: Final = 10  # the number of series per resource
QUOTAS_MAX: Final = 20
# The name prefixes of these metrics. They describe all tenants, so they are hidden from a tenant's token.
USAGE_METRICS: Final = ("raftkv_client_held", "raftkv_client_busy_", "raftkv_owner_quota_")

_HELD: Final = (
    "connections",
    "streams",
    "watches",
    "waiters",
    "buffer_bytes",
    "leases",
    "idempotency_bytes",
    "stored_response_bytes",
)


def usage_by_client(machine: Machine, held: ClientAccounting, scheduler: Scheduler) -> dict[str, Usage]:
    """Returns the usage of each token or address that has any."""
    clients = defaultdict(Usage, held.usage())
    for client, count in machine.leases.counts_by_owner().items():
        clients[client].leases = count
    for owner, holding in machine.idempotency.long_lived.holdings.items():
        usage = clients[owner or ANYONE.name]
        usage.idempotency_keys, usage.idempotency_bytes = holding
    for owner, held_bytes in machine.idempotency.held_bytes.items():
        clients[owner].stored_response_bytes = held_bytes
    for client, seconds in scheduler.spent_s.items():
        clients[client].busy_seconds = round(seconds, 3)
    return clients


def usage_samples(machine: Machine, held: ClientAccounting, scheduler: Scheduler) -> Iterable[Sample]:
    clients = usage_by_client(machine, held, scheduler)
    for what in _HELD:
        for amount, client in _largest(clients, what):
            help = (
                "Resource usage of the top 10 clients: connections, streams, watches, waiters and "
                "buffer_bytes on this node, and leases, stored_response_bytes and long-lived "
                "idempotency_bytes across the cluster."
            )
            yield Sample("client_held", help, amount, {"client": _label(machine, client), "what": what})
    for seconds, client in _largest(clients, "busy_seconds"):
        help = "Time spent on long-running requests by this node, for the top 10 clients."
        yield Sample("client_busy_seconds", help, seconds, {"client": _label(machine, client)}, counter=True)
    limits = (limit for limit in _limits(machine, held) if limit.limit)  # A limit of 0 is always full.
    for owner, what, used, limit in nlargest(QUOTAS_MAX, limits, key=lambda each: each.used / each.limit):
        name = _label(machine, owner) if isinstance(owner, str) else owner.decode(errors="backslashreplace")
        labels = {"owner": name, "what": what}
        help = "Bytes, keys, leases or watches used by a prefix or token, for the 20 most utilized quotas."
        yield Sample("owner_quota_used", help, float(used), labels)
        yield Sample("owner_quota_limit", "Limits of the 20 most utilized quotas.", float(limit), labels)


def _largest(clients: dict[str, Usage], what: str) -> list[tuple[float, str]]:
    amounts = ((float(getattr(usage, what)), client) for client, usage in clients.items())
    return [(amount, client) for amount, client in nlargest(CLIENTS_MAX, amounts) if amount]


def _label(machine: Machine, client: str) -> str:
    token = machine.tokens.get(client)
    return client if token is None else f"{client}:{token.name}"


class _Limit(NamedTuple):
    owner: bytes | str  # a prefix, or a token's id
    what: Resource
    used: int
    limit: int


def _limits(machine: Machine, held: ClientAccounting) -> Iterator[_Limit]:
    for prefix, account in machine.quotas.accounts.items():
        if account.quota.bytes is not None:
            yield _Limit(prefix, "bytes", account.used.bytes, account.quota.bytes)
        if account.quota.keys is not None:
            yield _Limit(prefix, "keys", account.used.keys, account.quota.keys)
    for token_id, quota in machine.quotas.tokens.items():
        if quota.leases is not None:
            # `charged` has the leases of tokens that have a lease quota.
            yield _Limit(token_id, "leases", machine.leases.charged.counts[token_id], quota.leases)
        if quota.watches is not None:
            yield _Limit(token_id, "watches", held.watches_of(token_id), quota.watches)
