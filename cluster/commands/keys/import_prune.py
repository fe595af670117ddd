"""`raftkv kv import --prune`: makes a prefix match a file. It reuses the code of `kv revert`, with the file
as the state to revert to.

A key that the reader overlooks would be deleted. So the whole input is read before anything is written, and
its changes are checked against the reader's doubts (`import_checks.py`). Input can also be valid but wrong,
such as a saved error page. That shows only in what it would delete (`_check_deletions`).
"""

from __future__ import annotations

import asyncio
import gc
import re
import sys
import time
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import TYPE_CHECKING

import click

from cluster.backups.comparison import Difference, RevertPlan, differences, from_client_item
from cluster.commands.exit_codes import EXIT_OTHER, EXIT_PRECONDITION, EXIT_USAGE
from cluster.commands.failures import describe, exit_on_error
from cluster.commands.keys.import_checks import ImportOptions, InputChecks
from cluster.commands.keys.import_dry_run import Change, DryRun, content_of
from cluster.commands.keys.reverting import BulkChange, current_items, print_skipped
from cluster.commands.keys.selection import Keys
from cluster.commands.keys.undo_command import UndoReport
from cluster.commands.keys.writing import (
    Outcome,
    check_capacity,
    is_valid,
    read_limits,
    upload_rejection,
    write_plan,
)
from cluster.commands.output import escaped, print_done
from cluster.commands.progress import BLOCK_BYTES, ProgressCounter
from cluster.formats.records import Damaged, FormatError, Record, Report, file_digest
from raftkv.api.wire.headers import media_type
from raftkv.client import ClientError, StreamCut
from raftkv.client.claims import is_delay
from raftkv.client.encoding import key_bytes, key_text
from raftkv.errors import ValueLost
from raftkv.kv.record import Key
from raftkv.model import DEFAULT_CONTENT_TYPE, Item, Reference
from raftkv.system.phrases import counted

if TYPE_CHECKING:
    from cluster.formats.source import Source

_QUEUE_KEY = re.compile(rb"/(jobs|attempts|errors|dead)/[0-9]{12,}\Z")
_OBJECT_KEY = re.compile(rb"/log/0[0-9]{11}\Z|/checkpoints/[0-9]{12}/[0-9]+-of-[0-9]+\Z")


def import_and_prune(
    name: str,
    read: Callable[[Report], Source],
    request: BulkChange,
    options: ImportOptions,
    undo: UndoReport,
) -> int:
    """Prints the result, and returns the exit code. `name` identifies the file in messages."""
    started_at = time.monotonic()
    try:
        with exit_on_error(), _without_garbage_collection():
            checks = InputChecks(options, prunes=True)
            source = read(checks.report)
            if source.description:
                click.echo(escaped(f"raftkv: reading {name} as {source.description}"), err=True)
            job = _Prune(request, options, source, checks)
            if request.dry_run:
                return job.dry_run()
            return job.run(undo, started_at)
    except FormatError as error:
        click.echo(escaped(f"raftkv: cannot import {name}: {error}. Nothing was written"), err=True)
        return EXIT_OTHER if isinstance(error, Damaged) else EXIT_USAGE
    except OSError as error:
        raise click.ClickException(f"cannot import {name}: {error}") from None


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """The records have no reference cycles, but the collector would scan all of them repeatedly."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


class _Prune:
    """One import with `--prune`. It also supplies the values when its plan is written (`get`, `prepare` and
    `read`). The constructor reads the whole input.

    All methods raise FormatError if the input is not safe to apply.
    """

    def __init__(
        self,
        request: BulkChange,
        options: ImportOptions,
        batches: Iterable[Iterable[Record]],
        checks: InputChecks,
    ) -> None:
        self._request = request
        self._options = options
        self._checks = checks
        self._prefix = options.prefix
        self._records: dict[str, Record] = {}  # These are indexed by key, including the prefix.
        self._items: dict[Key, Item] = {}  # Only the records that may differ are converted to items.
        for record in chain.from_iterable(batches):
            if not record.is_unconditional_put:
                raise FormatError(
                    f"{record.location} is not a plain key and value. --prune does not support other "
                    "operations, conditions, TTLs or unknown fields"
                )
            if is_delay(self._prefix + record.key, record.operation.get("value")):
                raise FormatError(f"{record.location} delays a job, which --prune would run immediately")
            self._records[self._prefix + record.key] = record
        if all(record.is_temporary or _is_placeholder(key) for key, record in self._records.items()):
            raise FormatError(
                "it has no keys to import, so --prune would delete the whole prefix. If that is intended, "
                "use `raftkv kv del --prefix`"
            )

    def run(self, undo: UndoReport, started_at: float) -> int:
        """Prints the result, and returns the exit code. Raises ClientError."""
        plan, changes, unchanged = self._plan()
        outcome = Outcome(undo, progress=ProgressCounter("import", "keys"))
        self._request.preview(plan, self)
        self._check_deletions(plan, changes)
        if self._request.confirm(plan, self):
            if sys.stdin.isatty() and not self._request.yes and self._is_outdated(plan):
                outcome.abandon(plan)
            else:
                asyncio.run(write_plan(self._request.connect, plan, self, outcome))
        sentence = (
            f"{outcome.written - outcome.deleted} written, {outcome.deleted} deleted, {unchanged} unchanged"
        )
        print_done(
            self._request.output,
            sentence if not outcome.exit_code else "",
            written=outcome.written - outcome.deleted,
            deleted=outcome.deleted,
            unchanged=unchanged,
            left_alone=outcome.skipped + len(plan.leased_keys),
            refused=outcome.rejected,
            atomic=outcome.is_atomic,
            seconds=round(time.monotonic() - started_at, 3),
            **undo.fields(self._request.output),
        )
        return outcome.exit_code

    def dry_run(self) -> int:
        """Like `run`, but only shows the differences."""
        plan, changes, unchanged = self._plan()
        preview = DryRun(unchanged)
        for difference in changes:
            preview.add_difference(difference)
        print_skipped(plan, limit=None)
        preview.show(as_json=self._request.output == "json")
        self._check_deletions(plan, changes)
        asyncio.run(check_capacity(self._request.connect, plan, self))
        asyncio.run(self._check_uploads(plan))
        if not asyncio.run(is_valid(self._request.connect, plan, self)):
            return EXIT_USAGE
        return EXIT_PRECONDITION if self._options.reports_drift and plan.writes else 0

    def get(self, key: Key) -> Item | None:
        return self._items.get(key)

    def prepare(self, plan: RevertPlan) -> None:
        """The values are already in memory or in their files."""

    def read(self, item: Item) -> Iterator[bytes]:
        path = self._records[key_text(item.key)].file
        if path is None:
            yield item.value
            return
        with path.open("rb") as file:
            yield from iter(lambda: file.read(BLOCK_BYTES), b"")

    def _plan(self) -> tuple[RevertPlan, list[Difference], int]:
        """Returns the plan, the differences that it writes, and the number of unchanged keys."""
        current = asyncio.run(self._compare())
        plan = RevertPlan(prefers_atomic=True, validates=True)
        found = list(differences(current, (self._items[key] for key in sorted(self._items))))
        changes = [difference for difference in found if plan.consider(difference)]
        if not self._options.force:
            self._check_names(changes)
        self._checks.check(map(Change.of, changes))
        return plan, changes, len(self._records) - sum(each.new is not None for each in found)

    async def _compare(self) -> list[Item]:
        """Returns the stored items that may differ from the input. Fills `_items` with the items of the input
        that may differ from the stored ones."""
        remaining, current = dict(self._records), list[Item]()
        async with self._request.connect() as client:
            try:
                async for item in client.export(self._prefix):
                    record = remaining.get(item.key)
                    if record and not record.file and content_of(record) == (item.value, item.content_type):
                        del remaining[item.key]
                    else:
                        current.append(from_client_item(item))
            except ClientError as error:
                if not isinstance(error, StreamCut) and error.problem.code != ValueLost.code:
                    raise
                # A listing is slower than an export, but continues if a node fails or if the backup store has
                # lost an offloaded value.
                remaining = self._records
                current = [each async for each in current_items(client, Keys(prefix=self._prefix))]
            type_bytes_max = (await read_limits(client))["content_type_bytes_max"]
        self._items = {}
        for key, record in remaining.items():
            self._items[key_bytes(key)] = _item_of(key, record.with_type_that_fits(type_bytes_max))
        return current

    async def _check_uploads(self, plan: RevertPlan) -> None:
        async with self._request.connect() as client:
            for key in (key_text(write.key) for write in plan.writes if not write.is_deletion):
                record = self._records[key]
                if record.file and (error := await upload_rejection(client, key, record.file)):
                    raise FormatError(f"{record.location}: {describe(error)}")

    def _is_outdated(self, plan: RevertPlan) -> bool:
        """Whether a key that matched the input was changed while the prompt was open, as by another sync.
        The writes guard only their own keys."""
        items, planned = self._items, {write.key for write in plan.writes}
        writes = self._plan()[0].writes
        self._items = items
        return any(write.key not in planned and not write.is_deletion for write in writes)

    def _check_deletions(self, plan: RevertPlan, changes: list[Difference]) -> None:
        count, limit = plan.counts["deleted"], self._options.deletes_max
        if limit is not None and count > limit:
            advice = "Check the input and --prefix, and raise the limit if this is intended"
            raise FormatError(
                f"it would delete {counted(count, 'key')}, but --max-deletes is {limit}. {advice}"
            )
        if not count or self._options.force:
            return
        advice = "Check the input and --prefix, and pass --force if this is intended"
        not_kept = {*plan.leased_keys, *(each.key for each in changes if each.old is None)}
        if all(key_bytes(key) in not_kept or _is_placeholder(key) for key in self._records):
            raise FormatError(f"this sync keeps none of the existing keys under {self._prefix!r}. {advice}")
        for old, new in changes:
            if old and new is None and (owner := _owner(old)):
                raise FormatError(
                    f"this sync deletes keys of {owner}, such as {key_text(old.key)!r}. {advice}"
                )

    def _check_names(self, changes: list[Difference]) -> None:
        """Rejects input that would delete a key and recreate it under a mistaken name, such as app/app/x for
        app/x, or the same name with a stray space."""
        deleted = {key_text(each.key) for each in changes if each.new is None}
        repeats_prefix = all(key.startswith(2 * self._prefix) for key in self._records)
        for key in (key_text(each.key) for each in changes if each.old is None):
            if repeats_prefix and (old := key.removeprefix(self._prefix)) in deleted:
                cause = "the keys in the input already begin with the prefix. Export them with --strip-prefix"
            elif (old := _normalized(key)) in deleted:
                cause = "the name has stray spaces, invisible characters or decomposed accents. Correct it"
            else:
                continue
            raise FormatError(
                f"{key!a} would replace {old!a}, because {cause}, or pass --force if this is intended"
            )


def _owner(item: Item) -> str | None:
    """Recognizes the keys that applications write through the client, and that no configuration file has."""
    # A drained queue has only its counter, which each write increments. Without it, job IDs would repeat.
    is_counter = item.key.endswith(b"/last") and item.value == b"%d" % item.version
    if is_counter or _QUEUE_KEY.search(item.key):
        return "a queue"
    return "a replicated object" if _OBJECT_KEY.search(item.key) else None


def _is_placeholder(key: str) -> bool:
    """Git can't store an empty directory, so people keep one of these files in it."""
    return key.endswith(("/.gitkeep", "/.keep", "/.gitignore", "/.gitattributes"))


def _normalized(key: str) -> str:
    uncolored = click.unstyle(key)
    visible = "".join(each for each in uncolored if each.isprintable() or each.isspace())
    return "/".join(" ".join(name.split()) for name in unicodedata.normalize("NFC", visible).split("/"))


def _item_of(key: str, record: Record) -> Item:
    (value, content_type), reference = content_of(record), None
    if record.file is not None:
        length, digest = record.file.stat().st_size, bytes.fromhex(file_digest(record.file))
        reference = Reference(object=0, offset=0, length=length, digest=digest, large=True)
    return Item(
        key=key_bytes(key),
        value=value,
        content_type=content_type if media_type(content_type) is not None else DEFAULT_CONTENT_TYPE,
        create_revision=0,
        mod_revision=0,
        version=0,
        lease=int(record.is_temporary),  # The plan skips any key with a lease, so its id doesn't matter.
        reference=reference,
    )
