"""Expires the outcomes of keyed writes while no other writes do.

Outcomes expire only as commands are applied, so that all nodes agree (`kv/idempotency.py`). But if they fill
the disk or their share of memory, the leader rejects the very writes that would expire them.
"""

from __future__ import annotations

from typing import Final

from raftkv.kv.operations import RenewLeases
from raftkv.levels import WITH_LOGGED_LEASES
from raftkv.service.kv_service import KVService

IGNORED_BYTES_MAX: Final = 256 << 10  # Less than this is not worth waking an idle cluster and its backup.
OVERDUE_MS: Final = 1_000  # A cluster that takes writes is never this late.
COMMANDS_AT_ONCE: Final = 64


class OutcomeExpiry:
    def __init__(self, service: KVService) -> None:
        self._service = service
        self._in_flight = 0

    def check(self, log_time_ms: int) -> None:
        """Call it regularly, with the leader's current log time."""
        service, machine = self._service, self._service.machine
        ignored_bytes = min(IGNORED_BYTES_MAX, service.writes.keys.outcome_bytes_max // 4)
        if (
            not service.leads
            or machine.level < WITH_LOGGED_LEASES
            or machine.idempotency.memory_bytes <= ignored_bytes
        ):
            return
        if not self._in_flight and machine.idempotency.due_ms + OVERDUE_MS <= log_time_ms:
            self._in_flight = COMMANDS_AT_ONCE
            # A renewal of no lease changes nothing, and is always admitted.
            for _ in range(COMMANDS_AT_ONCE):
                service.writes.write_own(RenewLeases(()), self._ended)

    def _ended(self, outcome: object) -> None:
        self._in_flight -= 1  # After a failure, the next check tries again.
