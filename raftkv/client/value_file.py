"""The file that `SyncClient.open` gives to its block."""

from __future__ import annotations

import io
import os
from typing import Any

from raftkv.client.downloads import BLOCK_BYTES, ValueReader
from raftkv.client.loop_thread import LoopThread


class ValueFile(io.BufferedReader):
    """A `ValueReader` as an ordinary binary file, for `shutil`, `zipfile` and the like."""

    def __init__(self, reader: ValueReader, thread: LoopThread) -> None:
        super().__init__(_RawValue(reader, thread), min(reader.size + 1, BLOCK_BYTES))
        self.size = reader.size
        self.content_type = reader.content_type
        self.revision = reader.revision
        self.sha256 = reader.sha256


class _RawValue(io.RawIOBase):
    """The unbuffered file below a `ValueFile`. Each read is one call on the client's thread."""

    def __init__(self, reader: ValueReader, thread: LoopThread) -> None:
        self._reader = reader
        self._thread = thread

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return self._read(-1)

    def _read(self, size: int) -> bytes:
        return self._thread.run_within(self._reader.read(size), self._reader.timeout_s)

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        reader = self._reader
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: reader.tell(), os.SEEK_END: reader.size}
        reader.seek(origins[whence] + offset)
        return reader.tell()
