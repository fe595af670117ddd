"""Recognizes a snapshot that a node up to 0.11.0 has converted for an older client. No I/O."""

from __future__ import annotations

from typing import Final

from raftkv.kv.image import OPTIONAL_SECTIONS, Section
from raftkv.storage.snapshot.codec import (
    SECTION_FORMATS,
    Manifest,
)

# The value of `Manifest.cutting`, the version of the rule for chunk boundaries. Only conversions have 0, so
# their hashes are never compared with those of other snapshots.
_CUTTING: Final = 0
_OMISSIONS: Final = {Section.QUOTAS: "quotas", Section.LONG_LIVED_OUTCOMES: "long-lived idempotency keys"}


def omitted_from(manifest: Manifest) -> str:
    """If the snapshot is a conversion, names what its cluster may have had that its format can't hold."""
    if manifest.cutting != _CUTTING:
        return ""
    return " or ".join(
        name
        for section, name in _OMISSIONS.items()
        if SECTION_FORMATS[section] > manifest.format
        and OPTIONAL_SECTIONS[section] <= manifest.membership.level
    )
