"""The forms in which a method returns a response that is already encoded."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

MESSAGE: Final = "application/x-protobuf"


@dataclass(frozen=True, slots=True)
class LargeMessage:
    """One message that is encoded while it is sent. `holds` is the memory that it pins meanwhile."""

    size_bytes: int
    chunks: AsyncIterator[bytes]
    holds: int = 0
