"""When a lack of disk space costs the history, and when it does not."""

from __future__ import annotations

from math import inf

import pytest

from raftkv.kv.operations import Delete, Put
from raftkv.raft.disk_space.history_trim import HistoryTrim
from raftkv.raft.disk_space.stages import KEPT_BYTES_MIN, Usage
from raftkv.service.kv_service import KVService
from raftkv.system.clock import deadline_in
from tests.contract.local import LocalConsensus
from tests.support.waiting import HANG_S, until

MIB = 1 << 20


@pytest.mark.parametrize(
    ("delays_s", "is_cut"),
    [
        pytest.param([inf] * 9, False, id="no shortage"),
        pytest.param([2, 2], False, id="it ends in time"),
        pytest.param([2, 2, inf, 2, 2], False, id="two short ones"),
        pytest.param([2, 2, 2], True, id="it lasts"),
        pytest.param([2, 0], True, id="it becomes urgent"),
    ],
)
async def test_a_cut_begins_after_its_delay_and_is_finished(delays_s: list[float], is_cut: bool) -> None:
    consensus = LocalConsensus()
    consensus.keep_history(64 * MIB)
    service = KVService(consensus, name="n1")
    for command in (Put(b"a", bytes(MIB // 2)), Delete(b"a")) * 10:
        await service.write(command, deadline=deadline_in(HANG_S))
    before = service.machine.history.bytes_kept
    cut = HistoryTrim(service.writes.write_own)
    for now, delay_s in enumerate(delays_s + [inf] * 10):
        usage = Usage(history_bytes=service.machine.history.bytes_kept)
        cut.check(now, service.machine, leads=True, delay_s=delay_s, spare_bytes=usage.spare_history_bytes)
        await until(lambda: not service.writes.in_flight)
    after = service.machine.history.bytes_kept
    assert after <= KEPT_BYTES_MIN if is_cut else after == before
