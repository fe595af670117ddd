"""Streams values to and from files, with a progress bar on a terminal."""

from __future__ import annotations

import io
import itertools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import BinaryIO, Final, cast

import click

from cluster.commands.output import size
from raftkv.client import Item, NotFound, SyncClient, ValueFile

BLOCK_BYTES: Final = 1 << 20  # A value that is no longer than this gets no bar.


def copy_value(value: ValueFile, write: Callable[[bytes], object]) -> None:
    with _progress("download", value.size) as on_progress:
        while block := value.read(BLOCK_BYTES):
            write(block)
            on_progress(value.tell())


def copy_item(client: SyncClient, item: Item, file: BinaryIO) -> None:
    """Copies the value that a listed item had. It comes from the history if the key has changed since."""
    with suppress(NotFound), client.open(item.key) as value:
        if value.revision == item.mod_revision:
            copy_value(value, file.write)
            return
    with client.open(item.key, revision=item.mod_revision) as value:
        copy_value(value, file.write)


@contextmanager
def upload_progress(file: BinaryIO) -> Iterator[BinaryIO]:
    """Wraps a file, so that reading it moves a progress bar."""
    total = None
    with suppress(io.UnsupportedOperation):
        total = os.fstat(file.fileno()).st_size or None  # A pipe has no size.
    with _progress("upload", total) as on_progress:
        yield cast(BinaryIO, _ProgressFile(file, on_progress))


class _ProgressFile:
    """The part of a file that the client uses for an upload. If a retry seeks back, so does the progress."""

    def __init__(self, file: BinaryIO, on_progress: Callable[[int], None]) -> None:
        self.seekable, self.seek, self.tell = file.seekable, file.seek, file.tell
        self._file = file
        self._on_progress = on_progress
        self._position = 0

    def read(self, count: int) -> bytes:
        block = self._file.read(count)
        self._position = self.tell() if self.seekable() else self._position + len(block)
        self._on_progress(self._position)
        return block


@contextmanager
def _progress(label: str, total: int | None) -> Iterator[Callable[[int], None]]:
    """Yields a function that takes the number of bytes done. `total` is None for a pipe."""
    bar = click.progressbar(
        # Click needs a length or an iterable. An endless one gives a bar without a percentage.
        itertools.count() if total is None else None,
        length=total,
        label=label,
        file=sys.stderr,
        item_show_func=lambda done: size(done or 0) + (f" of {size(total)}" if total else ""),
    )
    with ExitStack() as stack:

        def on_progress(done: int) -> None:
            if sys.stderr.isatty() and done > BLOCK_BYTES:
                if not bar.entered:
                    stack.enter_context(bar)
                bar.update(done - bar.pos, done)

        yield on_progress
