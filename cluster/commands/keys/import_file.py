"""Writes the records of a file to a cluster, for `raftkv kv import`. There are three modes.

- A partial import streams the records as one batch, and reports those that the cluster rejects.
- A complete import begins with validation, which writes nothing but shows that the cluster accepts every
  line. The file is then written as one transaction if it has only plain puts and fits into one, and otherwise
  as a batch, provided that there is space for all of it (`import_capacity.py`).
- A dry run validates too. It then reads each key, collects the differences in a `DryRun`, and checks the
  quotas.

A batch is not atomic, so after a failure the message says how much may have been written.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cluster.commands.exit_codes import EXIT_OTHER, EXIT_PRECONDITION, EXIT_UNKNOWN, EXIT_USAGE
from cluster.commands.failures import describe, exit_code_of, report_retries
from cluster.commands.keys.import_capacity import CapacityCheck, size_after
from cluster.commands.keys.import_checks import ImportOptions, InputChecks
from cluster.commands.keys.import_dry_run import Change, DryRun
from cluster.commands.keys.interrupts import check_interrupt, deferring_interrupt
from cluster.commands.keys.undo_command import UndoReport
from cluster.commands.keys.writing import put_file, read_limits, upload_rejection
from cluster.commands.output import escaped, print_result
from cluster.commands.progress import ProgressCounter
from cluster.formats.records import Damaged, FormatError, Record, Report
from raftkv.client import (
    BadRequest,
    Client,
    ClientError,
    LineResult,
    NotFound,
    PreconditionFailed,
    Unavailable,
)
from raftkv.client.claims import is_job_key, job_key, segment_key
from raftkv.client.headroom import Headroom, Size, is_out_of_space
from raftkv.client.reads import item_or_none
from raftkv.config.limits import LIMIT_BY_NAME
from raftkv.errors import Forbidden, ValueLost
from raftkv.model import TTL_MS_MIN, UNREACHABLE_REVISION
from raftkv.system.phrases import counted
from raftkv.system.threads import in_thread

if TYPE_CHECKING:
    from cluster.formats.source import Source

MESSAGES_MAX = 20  # how many rejected records are shown
# No cluster accepts a longer value without tiered storage. If such a file is rejected, even a partial import
# ends.
INLINE_BYTES_MAX = LIMIT_BY_NAME["value_bytes_max"].maximum
# Few clusters allow larger transactions, so none is attempted for a file with more keys.
TRANSACTION_KEYS_MAX = 1024
TRANSACTION_BYTES_MAX = LIMIT_BY_NAME["body_bytes_max"].maximum

_BatchLine = dict[str, Any]


class FileImport:
    """One import. Call either `run` or `dry_run`, once. Both print the result, and return the exit code.

    The counts are changed only on the calling thread, which runs the event loop. The source may block, so it
    is advanced on another thread, one group of records at a time.
    """

    def __init__(
        self,
        name: str,
        read: Callable[[Report], Source],
        connect: Callable[[], Client],
        options: ImportOptions,
        undo: UndoReport,
    ) -> None:
        self._file_name = name
        self._read = read
        self._connect = connect
        self._options = options
        self._undo_report = undo
        # The cluster's limit is fetched when a record first needs it.
        self._content_type_bytes_max: int | None = None
        # A prefix such as "app/" or "user:" ends with a separator.
        self._prefix_joins_names = options.prefix[-1:].isalnum() and not options.force
        self._counts = Counts()
        self._progress = ProgressCounter("import")

    def run(self) -> int:
        started_at = time.monotonic()
        streamed = False
        try:
            with self._reading() as source:
                streamed = not source.repeatable
                asyncio.run(self._write(source))
        except ImportFailed as failure:
            message = explain_failure(self._file_name, failure, self._counts, streamed=streamed)
            click.echo(escaped(f"raftkv: {message}"), err=True)
            exit_code = failure.exit_code
        else:
            exit_code = EXIT_USAGE if self._counts.rejected else 0
        print_totals(self._counts, time.monotonic() - started_at, self._undo_report, self._options.output)
        print_expiries(self._counts)
        return exit_code

    def dry_run(self) -> int:
        try:
            with self._reading() as source:
                if not source.repeatable:
                    records = list(chain.from_iterable(source))
                    source = replace(source, batches=lambda: [records], repeatable=True)
                plan = asyncio.run(self._compare(source))
        except ImportFailed as failure:
            click.echo(escaped(f"raftkv: the dry run failed: {failure}"), err=True)
            exit_code = failure.exit_code
        else:
            plan.show(as_json=self._options.output == "json")
            has_drift = self._options.reports_drift and plan.changes
            exit_code = EXIT_USAGE if self._counts.rejected else EXIT_PRECONDITION if has_drift else 0
        print_expiries(self._counts)
        return exit_code

    @contextmanager
    def _reading(self) -> Iterator[Source]:
        """Yields the file's records, and shows the progress. Expected errors become ImportFailed."""
        try:
            with self._progress, report_retries():
                checks = InputChecks(self._options)
                source = self._read(checks.report)
                if source.description:
                    self._progress.report(
                        escaped(f"raftkv: reading {self._file_name} as {source.description}")
                    )
                if self._options.partial is False and not source.repeatable:
                    raise FormatError(
                        "--no-partial needs a file, because a pipe of NDJSON can't be read twice"
                    )
                if checks.suspects:
                    asyncio.run(self._check_values(source, checks))
                yield source
        except FormatError as error:
            raise ImportFailed(
                str(error), EXIT_OTHER if isinstance(error, Damaged) else EXIT_USAGE
            ) from error
        except ClientError as error:
            raise ImportFailed(describe(error), exit_code_of(error)) from error
        except (KeyboardInterrupt, click.Abort):
            raise ImportFailed("interrupted", EXIT_OTHER) from None

    async def _check_values(self, source: Source, checks: InputChecks) -> None:
        """Compares the values that look damaged with the stored ones."""
        records = (record async for record in self._records(source) if record.key in checks.suspects)
        async with self._connect() as client:
            checks.check(await self._changes(client, records))

    async def _changes(self, client: Client, records: AsyncIterator[Record]) -> list[Change]:
        plan = DryRun()

        def on_error(record: Record, error: ClientError) -> None:
            # A token may write keys that it can't read, and an import may replace a lost value.
            if not isinstance(error, BadRequest) and error.problem.code != ValueLost.code:
                raise error
            plan.add(record, None)

        await self._read_keys(client, records, plan.add, on_error)
        return plan.changes

    async def _compare(self, source: Source) -> DryRun:
        plan, is_partial = DryRun(), self._options.is_partial(source)

        def on_stored(record: Record, stored: Mapping[str, Any] | None) -> None:
            if obstacle := plan.obstacle(record, stored):
                self._reject(f"{record.location}: {obstacle}")
                return
            if not is_partial:
                check.add(record, stored)
            elif (error := check.rejection_of(record, stored)) is not None:
                self._reject_or_fail(record, error)
                return
            plan.add(record, stored)

        async with self._connect() as client:
            invalid = await self._validate(client, source, is_dry_run=True)
            check = CapacityCheck(await Headroom.read(client))
            valid = (
                each async for each in self._to_write(source) if (each.location, each.key) not in invalid
            )
            await self._read_keys(client, valid, on_stored, self._reject_or_fail)
            fits_atomically = check.fits_atomically()
            try:
                check.keys_to_write_first()
            except ClientError:
                puts = await self._as_transaction(source) if fits_atomically else None
                if puts is None or len(puts) > (await read_limits(client))["transaction_operations_max"]:
                    raise
        return plan

    async def _read_keys(
        self,
        client: Client,
        records: AsyncIterator[Record],
        on_stored: Callable[[Record, Mapping[str, Any] | None], None],
        on_error: Callable[[Record, ClientError], None],
    ) -> None:
        def on_result(record: Record, result: LineResult) -> None:
            if result.error is None:
                on_stored(record, result.answer)
            elif isinstance(result.error, NotFound):
                on_stored(record, None)
            else:
                on_error(record, result.error)
            self._progress.show(result.number)

        await _send_batch(
            client, ((each, {"op": "get", "key": each.key}) async for each in records), on_result
        )

    async def _write(self, source: Source) -> None:
        async with self._connect() as client:
            first: set[str] = set()
            if not self._options.is_partial(source):
                await self._validate(client, source)
                if await self._write_atomically(client, source):
                    return
                first = await self._check_capacity(client, source)
            write = partial(self._write_as_batch, client, is_partial=self._options.is_partial(source))
            if first:
                await write(self._to_write(source, lambda key: key in first))
            jobs: list[Record] = []
            await write(_except_jobs(self._to_write(source, lambda key: key not in first), source, jobs))
            rejected = await self._reject_jobs(client, jobs)
            jobs = [each for each in jobs if _main_key(each.key) not in rejected]
            for is_job in (False, True) if jobs else ():
                await write(_iterate([each for each in jobs if is_job_key(each.key) == is_job]))

    async def _reject_jobs(self, client: Client, records: list[Record]) -> set[str | None]:
        """Rejects the jobs and dead letters whose IDs others have, and the replicated objects whose logs
        would be mixed with another part of a log. Returns the `_main_key` of each."""
        rejected: set[str | None] = set()
        jobs = {each.key: each for each in records if "if_revision" not in each.operation}
        probes: dict[str, Record] = {}
        for key, record in jobs.items():
            if key in (keys := (job_key(key), job_key(key, "dead"))):
                probes |= {each: jobs.get(each, record).with_key(each) for each in filter(None, keys)}
            elif (segment := segment_key(key)) and segment != key and segment in jobs:
                probes[segment] = jobs[segment]
        for _, key, old, new in await self._changes(client, _iterate(probes.values())) if probes else ():
            if old and new and old.digest != new.digest and key == segment_key(key):
                rejected.add(key)
                parts = f"{(top := key.removesuffix('segment'))}log/, {top}checkpoints/ and then this key"
                self._reject(f"{key}: this replicated object exists. Use another --prefix, or delete {parts}")
            elif old and new and old.digest != new.digest:
                with suppress(BadRequest):  # Keys that only look like jobs have no counter beside them.
                    if await item_or_none(client, f"{key.rsplit('/', 2)[0]}/last"):
                        rejected.add(job_key(key))
                        self._reject(f"{key}: the queue has another job with this ID. Use another --prefix")
        return rejected

    async def _check_capacity(self, client: Client, source: Source) -> set[str]:
        """Returns the keys to write first, which free space. Raises ClientError if the file won't fit."""
        headroom = await Headroom.read(client)
        if headroom.is_limited:
            async for record in self._records(source):
                headroom.charge(record.key, size_after(record, Size()))
        if headroom.shortage() is None:  # It fits even if all of its keys are new, so none has to be read.
            return set()
        check = CapacityCheck(await Headroom.read(client))
        records = (each async for each in self._records(source) if not _is_skipped(each))
        # A token may write keys that it can't read. The current size of those keys is unknown, so they are
        # left out of the prediction.
        await self._read_keys(client, records, check.add, on_error=lambda record, error: None)
        return check.keys_to_write_first()

    async def _validate(
        self, client: Client, source: Source, *, is_dry_run: bool = False
    ) -> set[tuple[str, str]]:
        """Sends each line with a condition that can't hold. Returns the location and key of those that are
        rejected otherwise. Raises FormatError if there are any, unless the import is partial.

        That applies the cluster's own limits and permissions, which a check in the client would duplicate.
        A dry run ignores permissions, so that a read-only token can preview an import.
        """
        jobs = [each async for each in self._records(source) if _is_of_job(each, source)]
        rejected = await self._reject_jobs(client, jobs)
        invalid = {(each.location, each.key) for each in jobs if _main_key(each.key) in rejected}
        out_of_space: list[tuple[Record, ClientError]] = []

        def reject(record: Record, error: ClientError) -> None:
            invalid.add((record.location, record.key))
            self._reject_or_fail(record, error)

        def on_error(record: Record, error: ClientError | None) -> None:
            if error is None or isinstance(error, PreconditionFailed | NotFound):
                return
            if is_out_of_space(error):
                out_of_space[1:] = [(record, error)]
            elif not (is_dry_run and error.problem.code == Forbidden.code):
                reject(record, error)

        lines = (
            (each, _without_effect(each)) async for each in self._records(source) if not _is_skipped(each)
        )
        await _send_batch(client, lines, lambda record, result: on_error(record, result.error))
        if is_dry_run:
            async for record in self._records(source):
                if record.file is None:  # Those with a file come first.
                    break
                if (record.location, record.key) not in invalid:
                    on_error(record, await upload_rejection(client, record.key, record.file))
        # A record that was rejected for lack of space may fit once other records have freed some. That can be
        # predicted only if the cluster reports its free space. Otherwise the rejection stands.
        if out_of_space and (await Headroom.read(client)).remaining("", "stored_bytes") == math.inf:
            reject(*out_of_space[0])
        if invalid and not self._options.is_partial(source):
            raise FormatError(
                f"the cluster rejects {len(invalid)} of its keys; --partial would write the others"
            )
        return invalid

    async def _write_atomically(self, client: Client, source: Source) -> bool:
        """Writes the file as one transaction, which neither an outage nor a full quota can leave half done.

        Returns False, with nothing written, if the file can't be written as one transaction.
        """
        puts = await self._as_transaction(source)
        if not puts:
            return puts is not None
        self._counts.in_transaction = len(puts)
        try:
            with deferring_interrupt():
                self._undo_report((await client.txn(success=puts)).revision)
        except (BadRequest, Unavailable) as error:  # It is certain that nothing was written.
            self._counts.in_transaction = 0
            if isinstance(error, Unavailable) or is_out_of_space(error):
                raise
            # Validation has accepted each key, so the transaction must have exceeded this cluster's limits.
            return False
        self._counts.in_transaction = 0
        self._counts.written = len(puts)
        return True

    async def _as_transaction(self, source: Source) -> list[dict[str, Any]] | None:
        """Returns the file's operations, or None if it is too large for a transaction or has records other
        than plain puts."""
        puts: list[dict[str, Any]] = []
        size = 0
        async for record in self._records(source):
            fields = record.operation
            size += len(fields.get("value", ""))
            size += sum(len(str(fields.get(name, ""))) for name in ("base64", "json"))
            put = record.plain_put
            if put is None or len(puts) == TRANSACTION_KEYS_MAX or size > TRANSACTION_BYTES_MAX:
                return None
            puts.append({"put": put})
        return puts

    async def _write_as_batch(
        self, client: Client, records: AsyncIterator[Record], *, is_partial: bool
    ) -> None:
        async def lines() -> AsyncIterator[tuple[Record, _BatchLine]]:
            async for record in records:
                check_interrupt()
                if record.file is not None:
                    await self._upload(client, record, record.file, is_partial=is_partial)
                else:
                    self._counts.in_flight += 1
                    yield record, record.operation

        def on_result(record: Record, result: LineResult) -> None:
            if result.error is None:
                self._counts.written += 1
                if _has_written(result.answer):
                    self._undo_report(result.answer["revision"])
            else:
                self._reject_or_fail(record, result.error)
            # This is not reached if the line's error ends the import, because that line may have been
            # written.
            self._counts.in_flight -= 1
            self._progress.show(result.number)

        with deferring_interrupt():
            await _send_batch(client, lines(), on_result)

    async def _upload(self, client: Client, record: Record, path: Path, *, is_partial: bool) -> None:
        """Streams a value that is too large for a line of the batch. The source yields such records before
        all others."""
        try:
            with path.open("rb") as file:
                content_type = record.operation["content_type"]
                left_ms = record.expires_in_ms
                ttl_s = None if left_ms is None else max(left_ms, TTL_MS_MIN) / 1000
                revision = await put_file(
                    client, record.key, file, None, ttl_s=ttl_s, content_type=content_type
                )
                self._undo_report(revision)
        except OSError as error:
            raise FormatError(f"cannot read {record.location}: {error.strerror or error}") from None
        except BadRequest as error:
            if not is_partial or error.problem.fields.get("size", 0) > INLINE_BYTES_MAX:
                raise FormatError(f"{record.location}: {describe(error)}") from None
            self._reject_or_fail(record, error)
        else:
            self._counts.written += 1

    def _reject_or_fail(self, record: Record, error: ClientError) -> None:
        """Counts an error that concerns only this record. Raises ImportFailed for any other. A rejected
        delay also concerns its job, which would run early."""
        message = f"{record.location}: {describe(error)}"
        if not isinstance(error, BadRequest | PreconditionFailed) or record.is_delay:
            raise ImportFailed(message, exit_code_of(error))
        self._reject(message)

    def _reject(self, message: str) -> None:
        self._counts.rejected += 1
        if self._counts.rejected <= MESSAGES_MAX:
            self._progress.report(escaped(message))

    async def _to_write(
        self, source: Source, selects: Callable[[str], bool] = lambda key: True
    ) -> AsyncIterator[Record]:
        """Skips the claims on locks and jobs, and keys that have expired. Counts those, and the keys of an
        older export that lose their leases."""
        async for record in self._records(source):
            if not selects(record.key):
                continue
            if record.is_claim:
                self._counts.claims += 1
            elif record.expires_in_ms == 0:
                self._counts.expired += 1
            else:
                loses_lease = record.lease and not record.store and "ttl" not in record.operation
                self._counts.leased += bool(loses_lease and not self._options.no_ttl)
                yield record

    async def _records(self, source: Source) -> AsyncIterator[Record]:
        """Reads the source from its start, and applies `--prefix` and `--no-ttl`."""
        prefix = self._options.prefix
        groups = iter(source)
        # `asyncio.to_thread` would keep a failed import waiting for a silent pipe.
        while (group := await in_thread(lambda: next(groups, None))) is not None:
            for record in group:
                if record.type_is_inferred and ";" in record.operation.get("content_type", ""):
                    record = await self._with_type_that_fits(record)
                if self._prefix_joins_names and record.key[:1] not in ("", "/"):
                    raise FormatError(
                        f"{record.key!r} would become {prefix + record.key!r}. For a folder, end --prefix "
                        "with a slash, or pass --force if this is intended"
                    )
                record = record.with_key(prefix + record.key) if prefix else record
                is_permanent = self._options.no_ttl and not record.is_delay
                yield record._replace(expires_in_ms=None) if is_permanent else record.with_ttl()

    async def _with_type_that_fits(self, record: Record) -> Record:
        if self._content_type_bytes_max is None:
            async with self._connect() as client:
                self._content_type_bytes_max = (await read_limits(client))["content_type_bytes_max"]
        return record.with_type_that_fits(self._content_type_bytes_max)


async def _iterate(records: Iterable[Record]) -> AsyncIterator[Record]:
    for record in records:
        yield record


async def _except_jobs(
    records: AsyncIterator[Record], source: Source, jobs: list[Record]
) -> AsyncIterator[Record]:
    """Moves the keys of jobs into `jobs`, and any line that could overtake a job."""
    async for record in records:
        if _is_of_job(record, source) or (jobs and _main_key(record.key)):
            jobs.append(record)
        else:
            yield record


def _is_of_job(record: Record, source: Source) -> bool:
    """Whether it is a key of a job or an object. NDJSON that is not an export has deliberate writes."""
    is_exported = not source.is_ndjson or "mod_revision" in record.operation
    return is_exported and _main_key(record.key) is not None


def _main_key(key: str) -> str | None:
    """The keys of a job, or of a replicated object, are written together or not at all."""
    return job_key(key) or segment_key(key)


def _is_skipped(record: Record) -> bool:
    return record.is_claim or record.expires_in_ms == 0


def _without_effect(record: Record) -> _BatchLine:
    """Returns a line that the cluster checks like the record, but doesn't apply. A record with a `file` has
    an empty value, so only its upload shows whether it is too large."""
    line = dict(record.operation)
    # The cluster would remember the failure under the record's idempotency key.
    line.pop("idempotency_key", None)
    line.pop("idempotency_ttl", None)
    revision = line.get("if_revision", 0)
    if line.get("op") != "get" and type(revision) is int and revision >= 0:  # Any other is rejected.
        line["if_revision"] = UNREACHABLE_REVISION
    return line


def _has_written(response: Mapping[str, Any]) -> bool:
    """Deleting a missing key succeeds too, but reports the revision of an earlier write."""
    return "revision" in response and response.get("deleted") != 0


async def _send_batch(
    client: Client,
    lines: AsyncIterator[tuple[Record, _BatchLine]],
    on_result: Callable[[Record, LineResult], None],
) -> None:
    """Sends the lines, and pairs each result with the record that its line was made from."""
    in_flight: dict[int, Record] = {}  # The keys are line numbers.
    numbers = count(1)

    async def numbered() -> AsyncIterator[_BatchLine]:
        async for record, line in lines:
            in_flight[next(numbers)] = record
            yield line

    await client.batch(numbered(), lambda result: on_result(in_flight.pop(result.number), result))


class ImportFailed(Exception):
    """The import can't continue. One rejected record of a partial import is no such failure."""

    def __init__(self, reason: str, exit_code: int) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


@dataclass(slots=True)
class Counts:
    """What has become of the records so far."""

    written: int = 0  # The cluster has acknowledged them.
    rejected: int = 0
    in_flight: int = 0  # Lines of a batch that were sent. Each may or may not be written.
    in_transaction: int = 0  # Puts of a transaction without a known outcome. All or none are written.
    leased: int = 0  # They had a lease, but their export is too old to say how much time it had left.
    expired: int = 0  # They were skipped, because they had no time left when they were exported.
    claims: int = 0  # They were skipped, because a lock without a lease would never be released.


def print_totals(counts: Counts, seconds: float, undo: UndoReport, output: str) -> None:
    suffix = f", {counts.rejected} refused" if counts.rejected else ""
    text = f"{counts.written} written{suffix} in {seconds:.1f} s ({counts.written / seconds:.0f}/s)"
    totals = {"written": counts.written, "refused": counts.rejected, "seconds": round(seconds, 3)}
    print_result(output, text, **totals, **undo.fields(output))


def print_expiries(counts: Counts) -> None:
    if counts.leased:
        click.echo(
            f"{counted(counts.leased, 'key')} had a lease when exported, and will no longer expire",
            err=True,
        )
    if counts.expired:
        keys = counted(counts.expired, "key")
        click.echo(f"skipped {keys} that had already expired; --no-ttl imports such keys too", err=True)
    if counts.claims:
        claims = counted(counts.claims, "claim")
        click.echo(f"skipped {claims} on locks and queue jobs, which are free again", err=True)


def explain_failure(name: str, failure: ImportFailed, counts: Counts, *, streamed: bool) -> str:
    """Says how much of the file `name` may have been written. A `streamed` file, such as a pipe, is written
    as it is read, so its import is never all or nothing."""
    if counts.in_transaction:
        return f"the import failed: {failure}. Either all keys were written or none; importing again is safe"
    lines = counted(counts.written, "line was", "lines were")
    half_done = f"the import failed after {lines} written: {failure}"
    if counts.in_flight:
        return f"{half_done}. Later lines may have been written; importing the same puts again is safe"
    upload_may_be_written = failure.exit_code == EXIT_UNKNOWN
    if streamed or counts.written or upload_may_be_written:
        return half_done
    return f"cannot import {name}: {failure}. Nothing was written"
