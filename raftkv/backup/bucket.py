"""The storage interface of a backup store, implemented by `directory.py`, `rados.py` and `s3.py`.

A bucket maps names to bytes. An *object* is normally written once, though a repair or a change of keys may
replace it. A *register* changes only by compare-and-swap, so writers can't undo each other's work, and a
delayed write is rejected. `encrypted.py` adds encryption.

After StoreUnavailable with the reason "timed_out", a write may have happened, or may still happen. Every
write is safe to repeat.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

RECORD: Final = "store"  # the register that every store has (`store.py`)
# Each retry means that another process changed the same register within milliseconds, which is rare.
CHANGES_MAX: Final = 20

# Long work calls this before each transfer. Its owner thus sees progress, and can abort it by raising.
Step = Callable[[], None]


@dataclass(frozen=True, slots=True)
class Register:
    """A register's content, and the version to pass to `swap`."""

    version: str
    data: bytes


class Bucket(Protocol):
    """A flat namespace of objects and registers. `load` returns None for a name that doesn't exist.

    Every method blocks, and raises StoreUnavailable if the backend does not respond. A hung backend may
    block a call forever, so use daemon threads.
    """

    @property
    def url(self) -> str:
        """The URL for messages and status. It contains no secrets."""

    def prepare(self) -> None:
        """Creates the storage location if it is missing. It does no harm to an existing store."""

    def write(self, objects: Iterable[tuple[str, bytes]]) -> None:
        """Writes the objects, overwriting any that exist, and returns once they are durable. Writes may run
        concurrently. The iterable is consumed lazily, to bound memory.
        """

    def create(self, name: str, data: bytes) -> None:
        """Durably creates an object. Raises FileExistsError if the name is taken."""

    def read(self, name: str, offset: int = 0, size: int | None = None) -> bytes:
        """Returns up to `size` bytes from `offset` on, or all the rest if `size` is None. Raises
        SnapshotMissing, or SnapshotDamaged if an encrypted object was altered."""

    def remove(self, names: Iterable[str]) -> None:
        """Ignores names that don't exist."""

    def names(self, prefix: str) -> list[str]:
        """Lists objects and registers in sorted order. Some backends silently omit names, so a missing name
        proves nothing.
        """

    def load(self, name: str) -> Register | None: ...

    def swap(self, name: str, data: bytes, version: str | None) -> str | None:
        """Atomically and durably replaces a register if it still has `version` (None: if it doesn't exist).

        Returns the new version, or None on a mismatch. `load` and `swap` also work on objects, which
        `EncryptedBucket.rekey` relies on.
        """

    def index_of_format_1(self) -> Mapping[str, bytes]:
        """Returns the index that the first release kept instead of registers (`older/`), or an empty
        one. Raises SnapshotDamaged.
        """

    def swap_format_1(self, index: Mapping[str, bytes], expected: Mapping[str, bytes]) -> bool:
        """Replaces that index, atomically and durably, if it still equals `expected`. Returns False if it
        does not, and always for a kind of store that the first release cannot use."""

    def close(self) -> None: ...


def version_of(data: bytes) -> str:
    """Derives a version from the content, for backends that have no versions of their own."""
    return hashlib.sha256(data).hexdigest()[:32]
