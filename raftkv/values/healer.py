"""Decides when one store's backups are checked and repaired. `backup/repair.py` does the work.

Each round reads the backups that are due. The store is listed only in the first round and after new damage.
A repair that has failed is tried again only once its losses, its sources or the store's room have changed.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import NamedTuple

from raftkv.backup.bucket import Step
from raftkv.backup.catalogue import Catalogue
from raftkv.backup.failures import unless_full
from raftkv.backup.repair import Repair
from raftkv.backup.schedule import Batch
from raftkv.backup.store import BackupStore
from raftkv.levels import WITH_STORE_LIST

log = logging.getLogger("raftkv.values")


class Healed(NamedTuple):
    scrubbed: Batch
    losses: tuple[str, ...]  # what is still lost


class _Attempt(NamedTuple):
    """A repair from `sources` that has left these `losses`."""

    losses: tuple[str, ...]
    sources: Sequence[BackupStore]


class Healer:
    """Remembers what earlier rounds have tried. `step` aborts a round by raising. Only one job's thread uses
    it."""

    def __init__(self, store: BackupStore, cluster: str, step: Step) -> None:
        self._store = store
        self._cluster = cluster
        self._repair = Repair(store, cluster, step)
        self._listed_for_ms: int | None = None  # `Catalogue.damaged_ms` at the last listing, if there was one
        # A repair is not repeated while nothing has changed that could help it.
        self._beyond_repair: _Attempt | None = None
        # The catalogue at the last repair, if the store had no room for that. Once the catalogue differs, the
        # store takes writes again.
        self._catalogue_when_full: Catalogue | None = None

    def heal(self, sources: Sequence[BackupStore], interval_s: float, level: int) -> Healed:
        """Reads the backups that are due, and repairs the damaged ones from `sources`. Blocks.

        The sources must have this cluster's history. `level` is the cluster's protocol level.
        """
        catalogue = self._look_for_missing()
        scrubbed = self._repair.scrub(catalogue, int(interval_s * 1000))
        losses = self._catalogue().losses if scrubbed.numbers else catalogue.losses
        is_futile = _Attempt(losses, sources) == self._beyond_repair or catalogue == self._catalogue_when_full
        if losses and not is_futile:
            self._repair_from(catalogue, sources, level)
            found, losses = ", ".join(losses), self._catalogue().losses
            log.warning("backup_damaged store=%s found=%s left=%d", self._store.url, found, len(losses))
        if not losses:
            self._beyond_repair = None
        return Healed(scrubbed, losses)

    def _look_for_missing(self) -> Catalogue:
        """Lists the store in the first round, and after each new damage. Returns the current catalogue."""
        catalogue = self._catalogue()
        if self._listed_for_ms is None:
            self._repair.verify_unlisted()
            self._listed_for_ms, catalogue = catalogue.damaged_ms, self._catalogue()
        if catalogue.damaged_ms != self._listed_for_ms:  # A store seldom loses only one object.
            self._repair.verify_unlisted(whole_log=True)
            catalogue = self._catalogue()
            self._listed_for_ms = catalogue.damaged_ms
        return catalogue

    def _repair_from(self, catalogue: Catalogue, sources: Sequence[BackupStore], level: int) -> None:
        self._catalogue_when_full = catalogue  # It stays set if the block ends early.
        with unless_full():
            self._repair.restore_snapshots(sources)
            # An older member would take a patched log for a broken chain.
            self._repair.restore_log(sources if level >= WITH_STORE_LIST else ())
            self._beyond_repair = _Attempt(self._catalogue().losses, sources)
            self._catalogue_when_full = None

    def _catalogue(self) -> Catalogue:
        return self._store.catalogue(self._cluster)
