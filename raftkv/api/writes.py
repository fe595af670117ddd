"""What all writes share: permission, idempotency key, lock, and the way to the log."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

import msgspec

from raftkv.api.request import Call
from raftkv.errors import BadRequest, Forbidden, NotReady
from raftkv.kv.operations import Command, Condition, Fenced, KeyWrites, Put
from raftkv.kv.record import Key
from raftkv.model import Result
from raftkv.raft.protocol import WITH_HISTORY
from raftkv.service.coordination import lock_prefix
from raftkv.service.idempotency import keyed
from raftkv.service.past import check_kept
from raftkv.service.reads import LINEARIZABLE
from raftkv.wire.parsing import WriteConditions, idempotency_key_of
from raftkv.wire.problems import refusal

# Of a write whose fingerprint is made on the loop. It takes 0.5 ms, and 7 ms for a transaction of 4 MiB.
HASHED_BYTES_MAX: Final = 256 << 10


async def write(
    call: Call,
    command: Command,
    conditions: WriteConditions | None = None,
    size_bytes: int = 0,
    asked: Command | None = None,
    attempt: int = 0,
) -> Result:
    """Runs the command and returns its result. For `asked` see `keyed`. Raises the error if the command is
    refused or did not succeed. A call that may then try another command counts its attempts: each has an
    outcome of its own under the call's idempotency key, so a repeated call goes the same way."""
    command, asked = fenced(call, command), None if asked is None else fenced(call, asked)
    call.permit(command)
    check_history_and_leases(call, command)
    key = idempotency_key_of(call.headers)
    if key is not None and attempt:
        key += b"\0%d" % attempt
    alternatives = conditions.revisions if conditions is not None else ()
    if key is not None:
        extra = repr(alternatives).encode() if alternatives else b""
        under_key = partial(keyed, command, key, extra, asked, owner=call.owner)
        command = await asyncio.to_thread(under_key) if size_bytes > HASHED_BYTES_MAX else under_key()
    if alternatives:
        command = await choose_revision(call, command, alternatives)
    keys = 0 if command.only_reads else await call.range_turn(command)
    applied = await call.service.write(
        command, timeout_s=call.timeout_s, size_bytes=size_bytes, owner=call.caller.id, turn=call.turn
    )
    if command.only_reads:
        call.admission.still(call.caller)
    if applied.replayed and not attempt:  # it was said already
        call.add_header("Raftkv-Replayed", "true")
    call.wrote(size_bytes, max(keys, getattr(applied.result, "deleted", 0)))
    error = refusal(applied.result)
    if error is not None:
        raise error
    return applied.result


def check_history_and_leases(call: Call, command: Command) -> None:
    """Raises NotReady while a member's release may not know the command, and Forbidden (`permit_lease`)."""
    if command.level > WITH_HISTORY and command.level > call.service.leadership.level:
        raise NotReady("a member runs a release that doesn't know this yet: upgrade all members first")
    if command.level >= WITH_HISTORY:
        check_kept(call.service.machine)
        for lease in command.leases():
            permit_lease(call, lease)


def permit_lease(call: Call, lease: int, *, ends: bool = False) -> None:
    """To attach a key to a lease, renew it or end it, a caller must be allowed to write all of its keys.
    Otherwise anyone who may write some key could hold others' locks for ever, or keep their holders from
    renewing them. `ends`: the keys are deleted with the lease. Raises Forbidden, which names no key: the
    caller may not know of it."""
    if call.admission.guard is None or not call.service.leads:
        return  # the leader checks again, with the newest state
    leases = call.service.machine.leases
    found = leases.get(lease)
    try:
        for key in () if found is None else leases.keys_of(lease, found.keys):
            if ends:
                call.permit(Put(key, b""))
            else:
                call.admission.operation(call.caller, Put(key, b""))
    except Forbidden:
        raise Forbidden(f"token {call.caller.who} has no write for all keys of the lease {lease:x}") from None


def fenced(call: Call, command: Command) -> Command:
    """Limits the write to the holder of a lock, if the request asks for that."""
    fence = fence_of(call)
    return command if fence is None else Fenced(*fence, command)


def fence_of(call: Call) -> tuple[Key, int] | None:
    """The lock that the request names, and its token."""
    if "lock" not in call.route.by_name:
        return None
    lock, token = call.query.get("lock"), call.query.get("token")
    if (lock is None) != (token is None):
        raise BadRequest("query parameters lock and token: one of them is missing; allowed are both, or none")
    return None if lock is None or token is None else (lock_prefix(lock), token)


async def choose_revision(call: Call, command: Command, revisions: tuple[int, ...]) -> Command:
    """If-Match named several revisions, but a command takes one. Chooses the key's own if it is among them,
    else one that will fail. The command is proposed anyway: it may repeat a request that was carried out
    before. If that is known, the revision does not matter."""
    if command.idempotency is not None and call.service.machine.outcome(command.idempotency) is not None:
        return command
    if isinstance(command, Fenced):
        inner = await choose_revision(call, command.command, revisions)
        return msgspec.structs.replace(command, command=inner)
    assert isinstance(command, KeyWrites)
    call.service.check_leads()
    await call.service.reach(LINEARIZABLE, timeout_s=call.timeout_s)
    item = call.service.machine.get(command.key)
    current = 0 if item is None else item.mod_revision
    exists = None if command.condition is None else command.condition.exists
    chosen = Condition(current if current in revisions else revisions[0], exists)
    return msgspec.structs.replace(command, condition=chosen)
