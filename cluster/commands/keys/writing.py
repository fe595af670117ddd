"""Applies a `RevertPlan`, a list of puts and deletions without their values, for a revert, an undo or `kv
import --prune`.

Each write is conditional on the revision that the plan saw, so a concurrent write is never overwritten.
Nothing is written if the result would exceed a quota.

A plan that `prefers_atomic` is one transaction if it fits. Otherwise its deletions come last, and only if no
put was rejected. If a quota requires the deletions to come first, the puts have at least been validated. The
writes that undo the move of one key share a transaction if possible.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol

import click

from cluster.backups.comparison import Phases, RevertPlan, Write, batch_line, put_fields
from cluster.commands.exit_codes import EXIT_PRECONDITION, EXIT_USAGE
from cluster.commands.failures import describe
from cluster.commands.keys.interrupts import check_interrupt, deferring_interrupt
from cluster.commands.output import escaped
from cluster.commands.progress import ProgressCounter, upload_progress
from raftkv.client import BadRequest, Client, ClientError, LineResult, NotFound, PreconditionFailed
from raftkv.client.copy_steps import has_revision
from raftkv.client.encoding import key_bytes, key_text
from raftkv.client.headroom import Headroom, is_out_of_space
from raftkv.client.responses import NO_STATUS, Problem, error_of
from raftkv.config.limits import ETCD_VALUE_BYTES_MAX
from raftkv.errors import Forbidden, RaftkvError, ValueLost
from raftkv.kv.record import Key
from raftkv.model import UNREACHABLE_REVISION, Item
from raftkv.system.phrases import counted

REPORTED_KEYS_MAX: Final = 10

_WRITING_ROLES: Final = ("write", "admin")

_Error = ClientError | ValueLost


class Values(Protocol):
    """Supplies the items that a plan writes. If an item's `reference` is set, its value is not in memory: the
    reference has the length and the SHA-256, and `read` fetches the bytes."""

    def get(self, key: Key) -> Item | None: ...

    def prepare(self, plan: RevertPlan) -> None:
        """Is called before a plan is confirmed and written, and may raise to prevent that."""

    def read(self, item: Item) -> Iterable[bytes]:
        """Returns the item's value in pieces. Raises ValueLost."""


@dataclass
class Outcome:
    """The results of a plan's writes so far."""

    on_commit: Callable[[int], None] = lambda revision: None
    written: int = 0  # This includes the deletions.
    deleted: int = 0
    skipped: int = 0  # They changed after the plan was made.
    rejected: int = 0  # The cluster rejected them, or the backup store has lost their values.
    is_atomic: bool = True
    progress: ProgressCounter = field(default_factory=lambda: ProgressCounter("revert", "keys"))

    @property
    def exit_code(self) -> int:
        return EXIT_PRECONDITION if self.skipped else EXIT_USAGE if self.rejected else 0

    def record(self, write: Write, result: int | _Error) -> None:
        """Records the revision or the error of one write. An error that is not specific to this key, such as
        an outage, is raised instead."""
        match result:
            case int():
                self.on_commit(result)
                self.written += 1
                self.deleted += write.is_deletion
                self.progress.show(self.written)
            case PreconditionFailed():
                self.record_conflict(write)
            case NotFound():
                self.record_skipped(write, "its TTL or lease no longer exists")
            case BadRequest():
                self.rejected += 1
                self._report(write, self.rejected, describe(result))
            case ValueLost():
                self.rejected += 1
                self._report(write, self.rejected, f"its value is lost in this store: {result}")
            case _:
                raise result

    def record_conflict(self, write: Write) -> None:
        self.record_skipped(write, "it was written meanwhile")

    def record_skipped(self, write: Write, reason: str) -> None:
        self.skipped += 1
        self._report(write, self.skipped, f"left alone: {reason}")

    def abandon(self, plan: RevertPlan) -> None:
        self.skipped = len(plan.writes)
        self.progress.report("raftkv: nothing was written, because of a concurrent write. Run this again")

    def _report(self, write: Write, count: int, text: str) -> None:
        if count <= REPORTED_KEYS_MAX:
            self.progress.report(f"{escaped(key_text(write.key))}: {text}")


async def check_capacity(connect: Callable[[], Client], plan: RevertPlan, values: Values) -> None:
    """Raises the ClientError that would stop the plan halfway."""
    async with connect() as client:
        if await _fits_transaction(client, plan, values):
            growths = ((key_text(write.key), write.growth) for write in plan.writes)
            if (await Headroom.read(client)).predict_error(growths) is None:
                return
        await _choose_phases(client, plan, values)


async def is_valid(connect: Callable[[], Client], plan: RevertPlan, values: Values) -> bool:
    """Reports the puts that the cluster would reject. It ignores permissions, so a read-only token works."""
    outcome = Outcome()
    async with connect() as client:
        puts = [write for write in plan.writes if not write.is_deletion]
        await _validate(client, puts, values, outcome, ignored_code=Forbidden.code)
    return not outcome.rejected


async def write_plan(
    connect: Callable[[], Client], plan: RevertPlan, values: Values, outcome: Outcome
) -> None:
    """Records the results in `outcome`. Raises ClientError."""
    with outcome.progress, deferring_interrupt():
        async with connect() as client:
            fits = await _fits_transaction(client, plan, values)
            if fits and await _write_transaction(client, plan, values, outcome):
                return
            phases = await _choose_phases(client, plan, values)
            # A transaction is not split to get around a rejected key, unless it only restores missing keys.
            if plan.validates or (fits and plan.counts["changed"]):
                await _validate(client, await _needing_validation(client, plan.writes), values, outcome)
                if outcome.rejected:
                    outcome.progress.report("nothing was written")
                    return
            outcome.is_atomic = False
            if plan.prefers_atomic:
                cause = "were rejected as" if fits else "don't fit into"
                outcome.progress.report(
                    f"raftkv: the changes {cause} one transaction, so they are not atomic"
                )
            try:
                await _write_phase(client, phases.first, values, outcome)
                if phases.linked:
                    await _write_linked(client, await read_limits(client), phases.linked, values, outcome)
                await _write_phase(client, phases.growing, values, outcome)
                if plan.prefers_atomic and outcome.rejected and phases.last:
                    outcome.progress.report("raftkv: deletions were skipped, because a key was rejected")
                else:
                    await _write_phase(client, phases.last, values, outcome)
            except (ClientError, RaftkvError, OSError, click.Abort, asyncio.CancelledError):
                keys = counted(outcome.written, "key was", "keys were")
                click.echo(f"{keys} written. Run this again for the remaining keys", err=True)
                raise


async def read_limits(client: Client) -> dict[str, int]:
    return {limit["name"]: limit["value"] for limit in (await client.limits())["limits"]}


async def put_file(client: Client, key: str, file: BinaryIO, if_revision: int | None, **fields: Any) -> int:
    """Uploads a value, and returns its revision. `fields` may have `content_type`, `lease` and `ttl_s`.

    Without tiered storage, a transaction accepts somewhat larger values than a put, as the etcd API does."""
    try:
        with upload_progress(file) as source:
            return (await client.put(key, source, if_revision=if_revision, **fields)).revision
    except BadRequest as error:
        if error.problem.code != "value_too_large" or file.seek(0, os.SEEK_END) > ETCD_VALUE_BYTES_MAX:
            raise
    file.seek(0)
    compare = [] if if_revision is None else [has_revision(key, if_revision)]
    if ttl_s := fields.pop("ttl_s", None):
        fields["ttl"] = ttl_s
    result = await client.txn(compare, [{"put": {"key": key, "value": file.read(), **fields}}])
    if not result.succeeded:
        detail = f"{key!r} was written concurrently"
        raise error_of(Problem(NO_STATUS, "precondition_failed", detail, "not_applied", retryable=False), {})
    return result.revision


async def upload_rejection(client: Client, key: str, path: Path) -> ClientError | None:
    """Returns the error that an upload of the file would get, apart from permissions and space. A node checks
    the size, and then the condition that always fails, before it stores anything."""
    try:
        with path.open("rb") as file:
            await put_file(client, key, file, UNREACHABLE_REVISION)
    except PreconditionFailed:
        pass
    except BadRequest as error:
        if error.problem.code != Forbidden.code and not is_out_of_space(error):
            return error
    return None


async def _fits_transaction(client: Client, plan: RevertPlan, values: Values) -> bool:
    return plan.prefers_atomic and _fits(await read_limits(client), plan.writes, values)


def _fits(limits: Mapping[str, int], writes: Sequence[Write], values: Values) -> bool:
    """Whether the writes may be one transaction, in which each needs a comparison and an operation. Only the
    cluster checks the exact size in bytes."""
    if 2 * len(writes) > limits["transaction_operations_max"]:
        return False
    items = [item for write in writes if (item := values.get(write.key))]
    return not any(map(is_large, items)) and sum(item.size for item in items) <= limits["body_bytes_max"]


async def _write_transaction(client: Client, plan: RevertPlan, values: Values, outcome: Outcome) -> bool:
    """Returns False if the cluster rejects the transaction, for its size or because of one of its keys."""
    first, linked, growing, last = plan.phases(deleting_last=True)
    try:
        if await _commit(client, [*chain(first, *linked, growing, last)], values, outcome):
            return True
    except (BadRequest, NotFound) as error:
        if is_out_of_space(error):
            raise
        return False
    for write in plan.writes:
        if not (await client.txn([has_revision(key_text(write.key), write.revision)])).succeeded:
            outcome.record_conflict(write)
    outcome.abandon(plan)
    return True


async def _commit(client: Client, writes: Sequence[Write], values: Values, outcome: Outcome) -> bool:
    """Writes one transaction. Returns False if one of its keys has changed. Raises ClientError."""
    check_interrupt()
    compare, operations = [], []
    for write in writes:
        line = dict(_line(write, values))
        compare.append(has_revision(line["key"], line.pop("if_revision")))
        operations.append({line.pop("op"): line})
    result = await client.txn(compare, operations)
    if result.succeeded:
        for write in writes:
            outcome.record(write, result.revision)
    return result.succeeded


async def _write_linked(
    client: Client, limits: Mapping[str, int], groups: list[list[Write]], values: Values, outcome: Outcome
) -> None:
    """Halves the groups until they succeed as a transaction. If a single group doesn't, as with a large
    value, it is written key by key up to its first failure."""
    writes = [*chain(*groups)]
    with suppress(BadRequest, NotFound, ValueLost):
        if _fits(limits, writes, values) and await _commit(client, writes, values, outcome):
            return
    if middle := len(groups) // 2:
        await _write_linked(client, limits, groups[:middle], values, outcome)
        await _write_linked(client, limits, groups[middle:], values, outcome)
        return
    for expected, write in enumerate(writes, outcome.written):
        if outcome.written == expected:
            await _write_phase(client, [write], values, outcome)
        else:
            outcome.record_skipped(
                write, "the source of a move is not restored, so this is the only copy of its value"
            )


async def _choose_phases(client: Client, plan: RevertPlan, values: Values) -> Phases:
    """Returns the safest order of the writes that fits into the quotas. Raises ClientError if none does."""
    orders = [plan.phases(deleting_last=True)] if plan.prefers_atomic else []
    # Deletions must not come first if the plan has a large value that the cluster has never stored. Such a
    # value can't be validated in advance, so its upload could be rejected after the deletions.
    items = (values.get(write.key) for write in plan.writes)
    if not (plan.prefers_atomic and any(item and is_large(item) and not item.mod_revision for item in items)):
        orders.append(plan.phases(deleting_last=False))
    limits = await read_limits(client) if plan.renames else {}
    for phases in orders:
        headroom = await Headroom.read(client)
        for writes in _requests(phases, limits, values) if headroom.is_limited else ():
            headroom.charge_transaction((key_text(write.key), write.growth) for write in writes)
        if (error := headroom.shortage()) is None:
            return phases
    click.echo("nothing was written", err=True)
    assert error is not None
    raise error


def _requests(phases: Phases, limits: Mapping[str, int], values: Values) -> Iterator[Sequence[Write]]:
    """Yields the writes in the groups whose net effect a quota checks."""
    yield from ([write] for write in phases.first)
    for group in phases.linked:
        yield from [group] if _fits(limits, group, values) else ([write] for write in group)
    yield from ([write] for write in chain(phases.growing, phases.last))


async def _needing_validation(client: Client, writes: Sequence[Write]) -> list[Write]:
    """Omits the deletions that the token is known to permit. Validating one costs as much as applying it."""
    writable: tuple[Key, ...] = ()
    if any(write.is_deletion for write in writes):
        with suppress(ClientError):
            grants = [each for each in (await client.own_token()).get("grants", ()) if "prefix" in each]
            writable = tuple(key_bytes(each["prefix"]) for each in grants if each["role"] in _WRITING_ROLES)
    return [write for write in writes if not (write.is_deletion and write.key.startswith(writable))]


async def _validate(
    client: Client, writes: Sequence[Write], values: Values, outcome: Outcome, ignored_code: str = ""
) -> None:
    """Sends each write with a condition that always fails, so the cluster applies its own limits and
    permissions. Large values are omitted."""

    def on_result(write: Write, result: int | _Error) -> None:
        is_expected = isinstance(result, PreconditionFailed | NotFound) or (
            isinstance(result, ClientError)
            and (is_out_of_space(result) or result.problem.code == ignored_code)
        )
        if not is_expected:
            outcome.record(write, result)

    impossible = [write._replace(revision=UNREACHABLE_REVISION) for write in writes]
    await _send_batch(client, impossible, values, on_result)


async def _write_phase(client: Client, writes: list[Write], values: Values, outcome: Outcome) -> None:
    """Writes in one batch. Large values don't fit into a batch, so they follow one by one."""
    large = {write: item for write in writes if (item := values.get(write.key)) and is_large(item)}
    await _send_batch(client, [write for write in writes if write not in large], values, outcome.record)
    for write, item in large.items():
        check_interrupt()
        outcome.record(write, await _upload(client, item, write.revision, values))


async def _send_batch(
    client: Client, writes: Sequence[Write], values: Values, record: Callable[[Write, int | _Error], None]
) -> None:
    sent: list[Write] = []  # A result has only the number of its line.

    def lines() -> Iterator[Mapping[str, Any]]:
        for write in writes:
            check_interrupt()
            try:
                line = _line(write, values)
            except ValueLost as error:
                record(write, error)
            else:
                sent.append(write)
                yield line

    def on_result(result: LineResult) -> None:
        record(sent[result.number - 1], result.error or result.answer["revision"])

    if writes:
        await client.batch(lines(), on_result)


def _line(write: Write, values: Values) -> Mapping[str, Any]:
    item = values.get(write.key)
    if item is not None and not is_large(item):
        item = replace(item, value=b"".join(values.read(item)))
    return batch_line(write, item)


async def _upload(client: Client, item: Item, revision: int, values: Values) -> int | _Error:
    """Writes a large value through a temporary file, so that the client can retry the upload."""
    with tempfile.TemporaryFile() as file:
        try:
            await asyncio.to_thread(file.writelines, values.read(item))
            file.seek(0)
            return await put_file(client, key_text(item.key), file, revision, **put_fields(item))
        except (ClientError, ValueLost) as error:
            return error


def is_large(item: Item) -> bool:
    return item.reference is not None and item.reference.large
