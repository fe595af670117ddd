"""The table of a node that has freed its keys and values in order to load a snapshot."""

from __future__ import annotations

from typing import NoReturn

from raftkv.errors import NotReady
from raftkv.kv.table import Table


class DiscardedTable(Table):
    """Rejects every read, so that none can mistake the missing data for missing keys."""

    __slots__ = ()

    def __init__(self, discarded: Table) -> None:
        super().__init__()
        self.count, self.bytes = discarded.count, discarded.bytes  # for status and metrics

    def _reject(self, *_: object, **__: object) -> NoReturn:
        raise NotReady("the node is loading a snapshot from the leader; try another node")

    get = locate = read = count_within = view = view_as_stored = blocks = _share_with = _reject
