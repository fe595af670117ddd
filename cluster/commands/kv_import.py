"""`raftkv kv import`. The formats are in `cluster/formats/`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import Future
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from cluster.commands import import_etcd
from cluster.commands.connection import (
    EXIT_OTHER,
    EXIT_UNKNOWN,
    EXIT_USAGE,
    client_settings,
    connection_options,
    describe,
    exit_code_of,
    output_option,
    report_retries,
)
from cluster.commands.import_plan import Plan
from cluster.commands.output import escaped, print_json
from cluster.commands.progress import Progress
from cluster.commands.transfers import upload_progress
from cluster.formats import ENV_DIALECTS, IMPORT_FORMATS
from cluster.formats.records import Damaged, Doubt, FormatError, Record, is_claim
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

INLINE_BYTES_MAX = LIMIT_BY_NAME["value_bytes_max"].maximum  # a longer file that is rejected ends the import
MESSAGES_MAX = 20  # the limit on warnings shown, and on rejected records shown
TRANSACTION_KEYS_MAX = 1024  # Few clusters allow more, so a longer file is not worth an attempt.
TRANSACTION_BYTES_MAX = LIMIT_BY_NAME["body_bytes_max"].maximum
UNREACHABLE_REVISION = 2**53 - 1  # no key ever has it, so a write that requires it changes nothing


def _document(ctx: click.Context, option: click.Parameter, value: str | None) -> str | None:
    if value is not None and not re.fullmatch("all|[1-9][0-9]{0,8}", value):
        raise click.BadParameter(f"{value!r} is neither a number from 1 nor `all`")
    return value


@click.command(
    name="import",
    epilog="""\b
Examples:
  raftkv kv import backup.ndjson.gz
  raftkv kv import config.yaml --prefix app/ --dry-run
  consul kv export | raftkv kv import -
  raftkv kv import --from-etcd 10.0.0.1:2379,10.0.0.2:2379""",
)
@click.argument("file", type=click.Path(exists=True, allow_dash=True), required=False)
@click.option("--format", type=click.Choice(IMPORT_FORMATS), help="The format of FILE. [default: detect it]")
@click.option(
    "--dialect",
    type=click.Choice(ENV_DIALECTS),
    help="Read FILE as .env of python-dotenv, of Node's dotenv, or of `docker run --env-file`.",
)
@click.option(
    "--document",
    callback=_document,
    metavar="N|all",
    help="Which document of a YAML or .properties file that has several. `all` merges them.",
)
@click.option(
    "--partial/--no-partial",
    default=None,
    help="If the cluster rejects some keys, write the others. [default: only for NDJSON]",
)
@click.option("--strict", is_flag=True, help="Reject a file whose meaning is in doubt, instead of warning.")
@click.option("--prefix", help="Prepend this to every key. With --from-etcd: copy only these keys.")
@click.option("--dry-run", is_flag=True, help="Show what would change, and write nothing.")
@click.option("--from-etcd", metavar="URL[,URL…]", help="Copy this running etcd, and follow it until Ctrl+C.")
@click.option("--once", is_flag=True, help="Copy etcd as it is now, and don't follow it.")
@click.option("-y", "--yes", is_flag=True, help="Delete raftkv's keys that etcd lacks, without asking.")
@output_option
@connection_options
def import_(
    file: str | None,
    format: str | None,
    dialect: str | None,
    document: str | None,
    partial: bool | None,
    strict: bool,
    prefix: str | None,
    dry_run: bool,
    from_etcd: str | None,
    once: bool,
    yes: bool,
    output: str,
    endpoints: tuple[str, ...],
    timeout_s: float,
) -> None:
    """Write the keys in FILE (- for stdin), which may be gzipped, or the files of a directory.

    FILE is NDJSON as for POST /v1/batch, nested JSON, YAML or TOML, .env, .properties, CSV, or the output of
    `consul kv export` or `etcdctl get -w json`. A malformed or ambiguous file writes nothing; only NDJSON
    from a pipe is written as it arrives. Each key is written exactly once, even while nodes fail. Leases are
    not imported.

    --from-etcd copies keys and leases, then writes each change as it comes. Ctrl+C compares both stores a
    last time. ETCDCTL_USER, ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY work as for etcdctl.
    """
    as_json = output == "json"
    if file is None and from_etcd is not None:
        if format or dialect or document or strict or dry_run or partial is not None:
            raise click.UsageError(
                "--format, --dialect, --document, --partial, --strict and --dry-run need a FILE"
            )
        import_etcd.copy(
            from_etcd, prefix or "", endpoints, timeout_s=timeout_s, once=once, yes=yes, as_json=as_json
        )
        return
    if file is None or from_etcd is not None:
        raise click.UsageError("give either a FILE or --from-etcd")
    if once or yes:
        raise click.UsageError("--once and --yes need --from-etcd")
    if dialect and format not in (None, "env"):
        raise click.UsageError("--dialect is only for --format env")
    # Imported here, so that other commands don't pay for loading the parsers.
    from cluster.formats.source import read

    settings = client_settings()
    with _opened(file) as source:
        job = _Import(prefix or "", Plan() if dry_run else None, partial=partial, strict=strict)
        code = job.run(
            file,
            lambda: read(source, file, format, job.warn, dialect=dialect, document=document),
            lambda: Client(endpoints, timeout_s=timeout_s, **settings),
        )
    job.report(as_json=as_json, failed=code != 0)
    sys.exit(code or (EXIT_USAGE if job.counts["refused"] else 0))


def _opened(file: str) -> contextlib.AbstractContextManager[Path | BinaryIO]:
    if file == "-":
        return contextlib.nullcontext(sys.stdin.buffer)
    try:
        return contextlib.nullcontext(Path(file)) if os.path.isdir(file) else open(file, "rb")
    except OSError as error:
        raise click.BadParameter(f"{file}: {error.strerror}", param_hint="FILE") from None


class _Stopped(Exception):
    """A record failed in a way that the following ones would too."""

    def __init__(self, reason: str, exit_code: int) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


class _Import:
    """Sends records as a transaction or a batch. With a plan it is a dry run, which only reads each key."""

    def __init__(self, prefix: str, plan: Plan | None, *, partial: bool | None, strict: bool) -> None:
        self.counts = Counter[str]()
        self._prefix = prefix
        self._plan = plan
        self._partial = partial
        self._strict = strict
        self._in_flight: dict[int, Record] = {}
        self._progress = Progress("import")
        self._started_at = time.monotonic()

    def run(self, name: str, read: Callable[[], Source], connect: Callable[[], Client]) -> int:
        """Returns an exit code, after explaining any failure on stderr."""
        shown = "stdin" if name == "-" else name
        streamed = False
        try:
            with self._progress, report_retries():
                source = read()
                streamed = not source.repeatable
                if source.description:
                    self._progress.report(escaped(f"raftkv: reading {shown} as {source.description}"))
                asyncio.run(self._send(source, connect))
        except FormatError as error:
            reason, code = str(error), EXIT_OTHER if isinstance(error, Damaged) else EXIT_USAGE
        except ClientError as error:
            reason, code = describe(error), exit_code_of(error)
        except _Stopped as error:
            reason, code = str(error), error.exit_code
        except KeyboardInterrupt:
            reason, code = "interrupted", EXIT_OTHER
        else:
            return 0
        if self._plan is not None:
            message = f"the dry run failed: {reason}"
        elif not (streamed or self.counts["sent"] or self.counts["written"] or code == EXIT_UNKNOWN):
            message = f"cannot import {shown}: {reason}. Nothing was written"
        elif not (streamed or self.counts["written"] or self._in_flight) and self.counts["sent"]:
            message = (
                f"the import failed: {reason}. Either all keys were written or none; importing again is safe"
            )
        else:
            message = f"the import failed after {self.counts['written']} lines were written: {reason}"
            if self._in_flight:
                message += ". Later lines may have been written; importing the same puts again is safe"
        click.echo(escaped(f"raftkv: {message}"), err=True)
        return code

    async def _send(self, source: Source, connect: Callable[[], Client]) -> None:
        if self._partial is None:
            # A line of NDJSON is a request of its own, whereas half of a configuration is of no use.
            self._partial = source.is_ndjson or Compat.PARTIAL_IMPORT.enabled()
        async with connect() as client:
            if not self._partial and self._plan is None:
                await self._rehearse(client, source)
                if await self._write_at_once(client, source):
                    return
            await client.batch(self._operations(client, iter(source)), self._on_result)

    async def _rehearse(self, client: Client, source: Source) -> None:
        """Sends each put with a condition that can't hold. Raises FormatError if one is rejected otherwise.

        That applies the cluster's own limits and permissions, which a check in the client would duplicate.
        """
        if not source.repeatable:
            raise FormatError("--no-partial needs a file, because a pipe of NDJSON can't be read twice")
        locations: dict[int, str] = {}

        async def puts() -> AsyncIterator[dict[str, Any]]:
            numbers = count(1)
            async for record in self._records(iter(source)):
                if record.operation.get("op", "put") == "put" and not is_claim(record.key, record.lease):
                    locations[next(numbers)] = record.location
                    put = {
                        name: value for name, value in record.operation.items() if not name.startswith("if_")
                    }
                    yield put | {"if_revision": UNREACHABLE_REVISION}

        def on_result(result: LineResult) -> None:
            location, error = locations.pop(result.number), result.error
            if isinstance(error, BadRequest):
                self._print_message("refused", f"{location}: {describe(error)}")
            elif error is not None and not isinstance(error, PreconditionFailed):
                raise _Stopped(f"{location}: {describe(error)}", exit_code_of(error))

        await client.batch(puts(), on_result)
        if refused := self.counts["refused"]:
            raise FormatError(f"the cluster rejects {refused} of its keys; --partial would write the others")

    async def _write_at_once(self, client: Client, source: Source) -> bool:
        """Writes the file as one transaction, which neither an outage nor a full quota can leave half done.

        Returns False, with nothing written, if the file is too much for a transaction.
        """
        puts: list[dict[str, Any]] = []
        size = 0
        async for record in self._records(iter(source)):
            size += len(record.operation.get("value", ""))
            if not record.is_plain_put or len(puts) == TRANSACTION_KEYS_MAX or size > TRANSACTION_BYTES_MAX:
                return False
            puts.append({"put": record.operation})
        if not puts:
            return True
        self.counts["sent"] = len(puts)
        try:
            await client.txn(success=puts)
        except BadRequest:  # The rehearsal has accepted each key, so this cluster's transactions are smaller.
            self.counts["sent"] = 0
            return False
        except Unavailable:
            self.counts["sent"] = 0
            raise
        self.counts["written"] = len(puts)
        return True

    async def _records(self, batches: Iterator[Iterable[Record]]) -> AsyncIterator[Record]:
        while (batch := await _next_in_thread(batches)) is not None:
            for record in batch:
                yield record.with_key(self._prefix + record.key) if self._prefix else record

    async def _operations(
        self, client: Client, batches: Iterator[Iterable[Record]]
    ) -> AsyncIterator[dict[str, Any]]:
        async for record in self._records(batches):
            if record.lease is not None:
                claim = is_claim(record.key, record.lease)
                self.counts["claims" if claim else "leased"] += 1
                if claim:
                    continue
            if record.file is not None and self._plan is None:
                await self._upload(client, record, record.file)
                continue
            self.counts["sent"] += 1
            self._in_flight[self.counts["sent"]] = record
            yield record.operation if self._plan is None else {"op": "get", "key": record.key}

    async def _upload(self, client: Client, record: Record, path: Path) -> None:
        """Streams a long file. Such files precede all lines of the batch."""
        try:
            with path.open("rb") as file, upload_progress(file) as source:
                await client.put(record.key, source, content_type=record.operation.get("content_type"))
        except OSError as error:
            raise FormatError(f"cannot read {record.location}: {error.strerror or error}") from None
        except BadRequest as error:
            if not self._partial or error.problem.fields.get("size", 0) > INLINE_BYTES_MAX:
                raise FormatError(f"{record.location}: {describe(error)}") from None
            self._print_message("refused", f"{record.location}: {describe(error)}")
        else:
            self.counts["written"] += 1

    def _on_result(self, result: LineResult) -> None:
        record, error = self._in_flight[result.number], result.error
        if self._plan is not None and (error is None or isinstance(error, NotFound)):
            self._plan.add(record, None if error else result.answer)
        elif error is None:
            self.counts["written"] += 1
        elif isinstance(error, BadRequest | PreconditionFailed):
            self._print_message("refused", f"{record.location}: {describe(error)}")
        else:
            raise _Stopped(f"{record.location}: {describe(error)}", exit_code_of(error))
        del self._in_flight[result.number]
        self._progress.show(result.number)

    def warn(self, warning: str) -> None:
        if self._strict and isinstance(warning, Doubt):
            raise FormatError(warning)
        self._print_message("warnings", f"raftkv: {warning}")

    def _print_message(self, kind: str, message: str) -> None:
        self.counts[kind] += 1
        if self.counts[kind] <= MESSAGES_MAX:
            self._progress.report(escaped(message))

    def report(self, *, as_json: bool, failed: bool) -> None:
        written, refused = self.counts["written"], self.counts["refused"]
        seconds = time.monotonic() - self._started_at
        if self._plan is not None:
            if not failed:
                self._plan.show(as_json=as_json)
        elif as_json:
            print_json({"written": written, "refused": refused, "seconds": round(seconds, 3)})
        else:
            suffix = f", {refused} refused" if refused else ""
            click.echo(f"{written} written{suffix} in {seconds:.1f} s ({written / seconds:.0f}/s)")
        if leased := self.counts["leased"]:
            click.echo(f"{leased} keys had a lease where they were exported; they no longer expire", err=True)
        if claims := self.counts["claims"]:
            click.echo(f"skipped {claims} claims on locks and queue jobs, which are free again", err=True)


async def _next_in_thread(batches: Iterator[Iterable[Record]]) -> Iterable[Record] | None:
    """Uses a daemon thread, because an executor's would keep a failed import waiting for a silent pipe."""
    future: Future[Iterable[Record] | None] = Future()
    future.set_running_or_notify_cancel()

    def advance() -> None:
        try:
            future.set_result(next(batches, None))
        except Exception as error:  # noqa: BLE001 (the awaiting task raises it)
            future.set_exception(error)

    threading.Thread(target=advance, name="raftkv-import", daemon=True).start()
    return await asyncio.wrap_future(future)
