"""The limit on the size of all keys and values, `--quota-bytes`. `capacity.py` applies it to writes."""

from __future__ import annotations

import logging

from raftkv.errors import QuotaExceeded

log = logging.getLogger("raftkv.service.capacity")

# The data rarely reaches the quota, because a write that would exceed it is rejected. So the quota counts
# as full once a large value no longer fits, or, if the quota is small, when a 64th of it is left.
FULL_ROOM_BYTES = 2 << 20
FULL_ROOM_DIVISOR = 64


class Quota:
    """A `limit_bytes` of 0 is no limit. Without `has_margin`, it is not full until the data has reached it.

    Whether a write fits depends only on sizes. The state here serves the log and etcd's alarm NOSPACE."""

    def __init__(self, limit_bytes: int, *, has_margin: bool) -> None:
        self.limit_bytes = limit_bytes
        self._has_margin = has_margin
        self._was_full = False  # as last logged
        # The size of the state when a write was last rejected, or None if no rejection is remembered.
        self._rejected_at_bytes: int | None = None

    def is_exceeded_by(self, state_bytes: int) -> bool:
        return self.limit_bytes != 0 and state_bytes > self.limit_bytes

    def is_full(self, state_bytes: int) -> bool:
        """Whether the quota is reported as full. Small writes may still fit into its margin."""
        margin = min(FULL_ROOM_BYTES, self.limit_bytes // FULL_ROOM_DIVISOR) if self._has_margin else 0
        return self.limit_bytes != 0 and state_bytes + margin >= self.limit_bytes

    def update(self, state_bytes: int) -> None:
        """Forgets a rejection once space was freed, and logs when the quota becomes or stops being full."""
        if not self.has_rejected(state_bytes):
            self.forget_rejection()
        is_full = self.is_full(state_bytes)
        if is_full and not self._was_full:
            log.warning("room_low what=quota bytes=%d quota=%d", state_bytes, self.limit_bytes)
        elif self._was_full and not is_full:
            log.info("room_again what=quota bytes=%d quota=%d", state_bytes, self.limit_bytes)
        self._was_full = is_full

    def reject(self, state_bytes: int) -> QuotaExceeded:
        """Records that a write did not fit, and returns its error."""
        # Below half of the quota, the write was too large, and space is not short.
        if self._has_margin and state_bytes >= self.limit_bytes // 2:
            self._rejected_at_bytes = state_bytes
        return self.error(state_bytes)

    def has_rejected(self, state_bytes: int) -> bool:
        """Whether the quota has rejected a write here, and no space has been freed since."""
        return self._rejected_at_bytes is not None and state_bytes >= self._rejected_at_bytes

    def forget_rejection(self) -> None:
        self._rejected_at_bytes = None

    def error(self, state_bytes: int) -> QuotaExceeded:
        return QuotaExceeded(
            f"keys and values have {state_bytes} bytes; with this write they would have more than the quota "
            f"of {self.limit_bytes} (--quota-bytes): delete keys, which is always allowed, or raise it",
            limit=self.limit_bytes,
            size=state_bytes,
            flag="--quota-bytes",
        )
