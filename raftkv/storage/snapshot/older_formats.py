"""Snapshot formats 1 to 5, whose history has the layout of `kv/history/format_5.py`. No I/O."""

from __future__ import annotations

from typing import Final

FIRST_FORMAT: Final = 1  # has only the keys and the results that are stored under idempotency keys
FORMAT_WITH_RENEWALS: Final = 5  # has more fields in its leases and in the history's bounds
