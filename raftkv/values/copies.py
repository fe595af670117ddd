"""Lets a running node read an object from its other stores, if the cluster's store can't deliver it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NoReturn, TypeVar

from raftkv.backup.bucket import Bucket
from raftkv.errors import StoreUnavailable, ValueLost
from raftkv.model import Reference
from raftkv.values.objects import Objects

T = TypeVar("T")


class Copies(Objects):
    """Writes to one store, and reads from the `others` whatever that one can't deliver.

    `on_lost` is told about each part that is missing or damaged in the first store. If no store has a good
    copy, the first one's error is raised."""

    def __init__(
        self,
        bucket: Bucket,
        cluster: str,
        others: Callable[[], Iterable[Bucket]],
        on_lost: Callable[[ValueLost], None],
    ) -> None:
        super().__init__(bucket, cluster)
        self._first = Objects(bucket, cluster)
        self._others = others
        self._on_lost = on_lost

    def read(self, number: int, offset: int, length: int) -> bytes:
        return self._from_any(lambda objects: objects.read(number, offset, length))

    def read_values(self, references: Sequence[Reference]) -> list[bytes]:
        return self._from_any(lambda objects: objects.read_values(references))

    def reject(self, number: int) -> NoReturn:
        """Reports and raises `mismatch`, for a caller that has verified the digest itself."""
        error = self.mismatch(number)
        self._on_lost(error)
        raise error

    def _from_any(self, read: Callable[[Objects], T]) -> T:
        try:
            return self._from_first(read)
        except (ValueLost, StoreUnavailable):
            for bucket in self._others():
                with suppress(ValueLost, StoreUnavailable):
                    return read(Objects(bucket, self.cluster))
            raise

    def _from_first(self, read: Callable[[Objects], T]) -> T:
        try:
            return read(self._first)
        except ValueLost as error:
            self._on_lost(error)
            raise
