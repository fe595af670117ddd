"""What a place has to do to serve as a store. `directory.py`, `rados.py` and `s3.py` do it.

`encrypted.py` wraps them for a store that isn't trusted.

A bucket keeps bytes under names. An *object* is written once and never changes. A *register* can change, but
only from the content that the writer has read. So two writers can't undo each other's work, and a late write
is refused.

After StoreUnavailable with the reason "timed_out", a write may have happened, or may still happen. Every
write is safe to repeat.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True, slots=True)
class Register:
    """What a register holds, and the version that a `swap` has to name."""

    version: str
    data: bytes


class Bucket(Protocol):
    """Every method blocks, and raises StoreUnavailable if the place doesn't answer. A place that hangs may
    block a method for ever, so use threads that nothing waits for."""

    @property
    def url(self) -> str:
        """For messages and status; without secrets."""

    def prepare(self) -> None:
        """Creates the place itself, if it is missing. Only for a new store."""

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        """Writes all, several at once, and returns when they are durable. Overwrites. Reads the iterable as
        it goes, so that memory is limited."""

    def create(self, name: str, data: bytes) -> None:
        """Durable when it returns. Raises FileExistsError where the name is taken."""

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        """Raises SnapshotMissing, and SnapshotDamaged where an encrypted store was altered."""

    def remove(self, names: Iterable[str]) -> None:
        """Ignores names that don't exist."""

    def names(self, prefix: str) -> list[str]:
        """Names of objects and registers, in order. Some stores silently leave names out, so a missing name
        proves nothing."""

    def load(self, name: str) -> Register | None: ...

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        """Replaces a register, atomically and durably, if it still has this version (None: it doesn't exist).
        Returns the new version, or None if the version was another one. Both methods work on objects too, for
        `EncryptedBucket.rekey`."""

    def index_of_format_1(self) -> Mapping[str, bytes]:
        """The index that the first release kept instead of registers (`format_1.py`); empty if there is none.
        Raises SnapshotDamaged."""

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        """Replaces that index, atomically and durably, if it still equals `expected`. Returns False if it
        does not, and always for a kind of store that the first release cannot use."""

    def close(self) -> None: ...


def version_of(data: bytes) -> str:
    """For kinds of store that have no versions of their own. Equal contents have equal versions."""
    return hashlib.sha256(data).hexdigest()[:32]
