"""Writes the records of a file to a cluster, for `raftkv kv import`. There are three modes.

- A partial import streams the records as one batch, and reports those that the cluster rejects.
- A complete import begins with a rehearsal, which writes nothing but shows that the cluster accepts every
  key. The file is then written as one transaction if it fits into one, and otherwise as a batch.
- A dry run only reads each key, and collects the differences in a `Plan`.

A batch is not atomic, so after a failure the message says how much may have been written.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import Future
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cluster.commands.connection import describe, exit_code_of, report_retries
from cluster.commands.exit_codes import EXIT_OTHER, EXIT_USAGE
from cluster.commands.import_plan import Plan
from cluster.commands.import_report import ImportReport
from cluster.commands.output import escaped
from cluster.commands.transfers import upload_progress
from cluster.formats.records import Damaged, FormatError, Record, is_claim
from raftkv.client import (
    BadRequest,
    Client,
    ClientError,
    LineResult,
    NotFound,
    PreconditionFailed,
    Unavailable,
)
from raftkv.client.compat import Compat
from raftkv.config.limits import LIMIT_BY_NAME

if TYPE_CHECKING:
    from cluster.formats.source import Source

# No cluster accepts a longer value without a store. If such a file is rejected, even a partial import ends.
INLINE_BYTES_MAX = LIMIT_BY_NAME["value_bytes_max"].maximum
TRANSACTION_KEYS_MAX = 1024  # Few clusters allow more, so a longer file is not worth an attempt.
TRANSACTION_BYTES_MAX = LIMIT_BY_NAME["body_bytes_max"].maximum
UNREACHABLE_REVISION = 2**53 - 1  # no key ever has it, so a write that requires it changes nothing


class _Stopped(Exception):
    """A record failed in a way that the following ones would too."""

    def __init__(self, reason: str, exit_code: int) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


class FileImport:
    """Sends records as a transaction or a batch. With a plan it is a dry run, which only reads each key."""

    def __init__(self, prefix: str, plan: Plan | None, *, partial: bool | None, strict: bool) -> None:
        self.report = ImportReport(plan, strict=strict)
        self.counts = self.report.counts
        self._prefix = prefix
        self._plan = plan  # None unless this is a dry run.
        self._partial_option = partial  # None if the user gave neither --partial nor --no-partial.
        self._in_flight: dict[int, Record] = {}  # The batch's lines without a result, by number.

    def run(self, name: str, read: Callable[[], Source], connect: Callable[[], Client]) -> int:
        """Returns an exit code, after explaining any failure on stderr."""
        shown = "stdin" if name == "-" else name
        streamed = False
        try:
            with self.report.progress, report_retries():
                source = read()
                streamed = not source.repeatable
                if source.description:
                    self.report.progress.report(escaped(f"raftkv: reading {shown} as {source.description}"))
                asyncio.run(self._send(source, connect))
        except Damaged as error:
            reason, code = str(error), EXIT_OTHER
        except FormatError as error:
            reason, code = str(error), EXIT_USAGE
        except ClientError as error:
            reason, code = describe(error), exit_code_of(error)
        except _Stopped as error:
            reason, code = str(error), error.exit_code
        except KeyboardInterrupt:
            reason, code = "interrupted", EXIT_OTHER
        else:
            return 0
        message = self.report.explain_failure(
            shown, reason, code, streamed=streamed, has_unanswered=bool(self._in_flight)
        )
        click.echo(escaped(f"raftkv: {message}"), err=True)
        return code

    async def _send(self, source: Source, connect: Callable[[], Client]) -> None:
        is_partial = self._is_partial(source)
        async with connect() as client:
            if not is_partial and not self._is_dry_run:
                await self._rehearse(client, source)
                if await self._write_at_once(client, source):
                    return
            await client.batch(self._operations(client, source), self._on_result)

    @property
    def _is_dry_run(self) -> bool:
        return self._plan is not None

    def _is_partial(self, source: Source) -> bool:
        """Whether the other keys are still written if the cluster rejects some."""
        if self._partial_option is not None:
            return self._partial_option
        # A line of NDJSON is a request of its own, whereas half of a configuration is of no use.
        return source.is_ndjson or Compat.PARTIAL_IMPORT.enabled()

    async def _rehearse(self, client: Client, source: Source) -> None:
        """Sends each put with a condition that can't hold. Raises FormatError if one is rejected otherwise.

        That applies the cluster's own limits and permissions, which a check in the client would duplicate.
        """
        if not source.repeatable:
            raise FormatError("--no-partial needs a file, because a pipe of NDJSON can't be read twice")
        locations: dict[int, str] = {}  # where in the file each unanswered put is, by its line in the batch

        async def puts() -> AsyncIterator[dict[str, Any]]:
            numbers = count(1)
            async for record in self._records(source):
                if record.operation.get("op", "put") == "put" and not is_claim(record.key, record.lease):
                    locations[next(numbers)] = record.location
                    put = {
                        name: value for name, value in record.operation.items() if not name.startswith("if_")
                    }
                    yield put | {"if_revision": UNREACHABLE_REVISION}

        def on_result(result: LineResult) -> None:
            location, error = locations.pop(result.number), result.error
            if isinstance(error, BadRequest):
                self.report.refuse(location, error)
            elif error is not None and not isinstance(error, PreconditionFailed):
                raise _Stopped(f"{location}: {describe(error)}", exit_code_of(error))

        await client.batch(puts(), on_result)
        if refused := self.counts.refused:
            raise FormatError(f"the cluster rejects {refused} of its keys; --partial would write the others")

    async def _write_at_once(self, client: Client, source: Source) -> bool:
        """Writes the file as one transaction, which neither an outage nor a full quota can leave half done.

        Returns False, with nothing written, if the file is too much for a transaction.
        """
        puts: list[dict[str, Any]] = []
        size = 0
        async for record in self._records(source):
            size += len(record.operation.get("value", ""))
            if not record.is_plain_put or len(puts) == TRANSACTION_KEYS_MAX or size > TRANSACTION_BYTES_MAX:
                return False
            puts.append({"put": record.operation})
        if not puts:
            return True
        self.counts.sent = len(puts)
        try:
            await client.txn(success=puts)
        except BadRequest:  # The rehearsal has accepted each key, so this cluster's transactions are smaller.
            self.counts.sent = 0
            return False
        except Unavailable:  # It is certain that nothing was written.
            self.counts.sent = 0
            raise
        self.counts.written = len(puts)
        return True

    async def _records(self, source: Source) -> AsyncIterator[Record]:
        """Reads the source from its start, and prepends `--prefix` to each key."""
        groups = iter(source)
        while (group := await _next_in_thread(groups)) is not None:
            for record in group:
                yield record.with_key(self._prefix + record.key) if self._prefix else record

    async def _operations(self, client: Client, source: Source) -> AsyncIterator[dict[str, Any]]:
        """Yields the lines of the batch. A file that is too long for a line is uploaded on the way."""
        async for record in self._records(source):
            if record.lease is not None:
                if is_claim(record.key, record.lease):
                    self.counts.claims += 1
                    continue
                self.counts.leased += 1
            if record.file is not None and not self._is_dry_run:
                await self._upload(client, record, record.file, is_partial=self._is_partial(source))
                continue
            self.counts.sent += 1
            self._in_flight[self.counts.sent] = record
            yield {"op": "get", "key": record.key} if self._is_dry_run else record.operation

    async def _upload(self, client: Client, record: Record, path: Path, *, is_partial: bool) -> None:
        """Streams a long file. Such files precede all lines of the batch."""
        try:
            with path.open("rb") as file, upload_progress(file) as source:
                await client.put(record.key, source, content_type=record.operation.get("content_type"))
        except OSError as error:
            raise FormatError(f"cannot read {record.location}: {error.strerror or error}") from None
        except BadRequest as error:
            if not is_partial or error.problem.fields.get("size", 0) > INLINE_BYTES_MAX:
                raise FormatError(f"{record.location}: {describe(error)}") from None
            self.report.refuse(record.location, error)
        else:
            self.counts.written += 1

    def _on_result(self, result: LineResult) -> None:
        """Counts one line of the batch. A line that stops the import stays in flight: it may be written."""
        record, error = self._in_flight[result.number], result.error
        if self._plan is not None and (error is None or isinstance(error, NotFound)):
            self._plan.add(record, None if error else result.answer)
        elif error is None:
            self.counts.written += 1
        elif isinstance(error, BadRequest | PreconditionFailed):
            self.report.refuse(record.location, error)
        else:
            raise _Stopped(f"{record.location}: {describe(error)}", exit_code_of(error))
        del self._in_flight[result.number]
        self.report.progress.show(result.number)


async def _next_in_thread(groups: Iterator[Iterable[Record]]) -> Iterable[Record] | None:
    """Uses a daemon thread, because an executor's would keep a failed import waiting for a silent pipe."""
    future: Future[Iterable[Record] | None] = Future()
    future.set_running_or_notify_cancel()

    def advance() -> None:
        try:
            future.set_result(next(groups, None))
        except Exception as error:  # noqa: BLE001 (the awaiting task raises it)
            future.set_exception(error)

    threading.Thread(target=advance, name="raftkv-import", daemon=True).start()
    return await asyncio.wrap_future(future)
