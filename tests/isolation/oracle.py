"""Sends requests to both clusters, and checks their responses, their data and their audit logs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import AsyncExitStack
from random import Random
from typing import Any

from tests.contract.tokens import make_token
from tests.isolation.calls import ADMINISTRATIVE, SERVED, Call, Generator
from tests.isolation.cluster import Cluster, Response
from tests.isolation.teams import FOREIGN_LEASES, Team, keys_shown

# These fields differ between any two runs, because they are random or depend on a clock.
VOLATILE = {"request_id", "request-id", "date", "expires_in_ms"}
VOLATILE_BY_ROUTE = {
    "status": {"time"},
    "claim_job": {"waited_ms"},
    "get_client_usage": {
        "requests",
        "busy_seconds",
        "connections",
        "streams",
        "watches",
        "waiters",
        "buffer_bytes",
    },
    "rpc_lease_time_to_live": {"TTL"},
}
# What all teams share. Each entry must be under "What teams can observe" in docs/deploy/multi-tenancy.md.
SHARED = {
    "status": {"keys", "bytes", "values"},
    "rpc_status": {"dbSize", "dbSizeInUse"},
}


class Violation(AssertionError):
    """The base of the ways in which isolation can fail."""


class Leak(Violation):
    """A response depends on data that the token may not read."""


class ForbiddenWrite(Violation):
    """Data has changed that the token may not write."""


class WrongAudit(Violation):
    """The audit log omits a key that was used, or names one that was not."""


async def run(team: Team, seed: int, routes: Iterable[str]) -> dict[str, set[int]]:
    """Sends a request for each of `routes` in a random order, and returns the statuses of each route."""
    random, statuses, names = Random(seed), defaultdict(set), sorted(routes)
    token = make_token(*team.grants, ("team", b""), name="team")
    busy, quiet = clusters = Cluster(token), Cluster(token)
    async with AsyncExitStack() as stack:
        for cluster in clusters:
            await cluster.start(stack)
            cluster.fill(team, seed, is_busy=cluster is busy)
        generator = Generator(random, team, busy.machine)
        for name in random.sample(names, len(names)):
            call = generator.call(name)
            try:
                first, second = (
                    await _send_and_check(busy, team, call),
                    await _send_and_check(quiet, team, call),
                )
                if (one := _comparable(call, first)) != (other := _comparable(call, second)):
                    raise Leak(f"the responses differ:\n{one!s:.3000}\n{other!s:.3000}")
            except Exception as error:
                error.add_note(f"seed {seed}: {call!s:.2000}")
                raise
            statuses[name].add(first.status)
    return statuses


async def _send_and_check(cluster: Cluster, team: Team, call: Call) -> Response:
    machine = cluster.machine
    revision, leases = machine.revision, list(map(machine.leases.get, FOREIGN_LEASES))
    attached = {key for lease in call.leases for key in machine.leases.keys_of(lease)}
    response = await cluster.send(call)
    # The history also has the keys that were written and removed again, such as an abandoned claim.
    written = {key for segment in machine.history.after(revision) for key in segment.keys}
    text = str(response.body)
    shown = keys_shown(text)
    if forbidden := [key for key in written if not team.may("write", key)]:
        raise ForbiddenWrite(forbidden)
    if leases != list(map(machine.leases.get, FOREIGN_LEASES)):
        raise ForbiddenWrite("another team's lease has changed")
    if not all(team.may("read", key) for key in shown) or (call.route == "metrics" and "/private" in text):
        raise Leak(f"{text:.3000}")
    assert response.status == 403 if call.route in ADMINISTRATIVE else response.status < 500, response
    _check_audit(cluster, call, "writes", written, attached)
    if call.route not in ("claim_job", "next_job"):
        # The value of a dead letter still names the key that it had as a job.
        shown = {key for key in shown if b"/jobs/" not in key}
    elif job := response.body[0].get("job"):  # A producer can't know the key that its value should name.
        shown.add(job["key"].encode())
    _check_audit(cluster, call, "reads", shown, attached)
    is_read = SERVED[call.route].effect == "read" and (call.keys or call.prefixes or call.locks)
    if is_read and response.status == 200 and len(cluster.audit) != 1:
        raise WrongAudit(f"a read has {len(cluster.audit)} records")
    return response


def _check_audit(cluster: Cluster, call: Call, kind: str, used: set[bytes], attached: set[bytes]) -> None:
    logged = {name.encode().replace(b"\\xff", b"\xff") for line in cluster.audit for name in line[kind]}
    # A lock's prefix stands for the claims that are read. The claim that is written must be named itself.
    ranges = tuple(logged & (call.prefixes | call.locks if kind == "reads" else call.prefixes))
    if missing := [key for key in used - logged if not key.startswith(ranges)]:
        raise WrongAudit(f"{kind} of {missing} are not in {cluster.audit}")
    unnamed = logged - used - call.keys - call.prefixes - attached
    if wrong := [name for name in unnamed if not name.startswith(tuple(call.locks))]:
        raise WrongAudit(f"the request has no {kind} of {wrong}")


def _comparable(call: Call, response: Response) -> Any:
    if call.route == "metrics":  # All of them are totals or timings.
        return response.status
    ignored = VOLATILE.union(VOLATILE_BY_ROUTE.get(call.route, ()), SHARED.get(call.route, ()))
    if call.route == "rpc_lease_time_to_live" and not call.message.keys:
        ignored.add("grantedTTL")
    if call.route == "rpc_lease_leases":  # They are ordered by a clock.
        response.body[0].get("leases", []).sort(key=str)

    def without_ignored(value: Any) -> Any:
        if isinstance(value, dict):
            if "json" in value.get("content-type", ""):  # Its length depends on the ignored fields.
                value = {**value, "content-length": None}
            if "_end" in value:  # So does an export's checksum. The lines that it covers are compared.
                value = {**value, "sha256": None}
            return {name: without_ignored(each) for name, each in value.items() if name not in ignored}
        return list(map(without_ignored, value)) if isinstance(value, list | tuple) else value

    return without_ignored(response)
