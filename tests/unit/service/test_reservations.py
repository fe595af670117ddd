"""An upload never writes beyond the size or the time that the log has reserved for it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.errors import CommitTimeout, NoLeader, Overloaded, QuotaExceeded, ReservationEnded
from raftkv.kv.machine import Machine
from raftkv.kv.operations import BeginTerm
from raftkv.kv.operations.values import SetValueMode
from raftkv.service import reservations
from raftkv.service.reservations import RESERVATION_S, Reservation, reserve
from raftkv.system.clock import deadline_in


class Service:
    """Fails a write with each of `errors`, and applies the later ones at once."""

    def __init__(self, *errors: Exception) -> None:
        self.machine, self.errors, self.now_ms = Machine(), list(errors), 0
        self.writes = SimpleNamespace(write_own=lambda command, done: self.apply(command))
        self.apply(BeginTerm(1000, 1 << 20, 1 << 40, 0))
        self.apply(SetValueMode("on"))

    def apply(self, command):
        return self.machine.apply(self.machine.applied_index + 1, self.now_ms, command)

    async def write(self, command, **_):
        if self.errors:
            raise self.errors.pop()
        return self.apply(command)


async def test_a_growing_upload_is_always_covered_by_few_log_entries() -> None:
    service = Service()
    reservation, before = Reservation(service), service.machine.applied_index
    for size in range(1, 65):
        await reservation.cover(size, deadline_in(60))
        assert service.machine.objects.get(reservation.object).size >= size
    assert service.machine.applied_index - before == 7


async def test_a_slow_upload_renews_its_reservation_and_ends_with_it(monkeypatch) -> None:
    monkeypatch.setattr(reservations, "RENEW_S", 0)
    service = Service()
    async with reserve(service, 10, deadline=deadline_in(60)) as reservation:
        service.now_ms = 5000
        await reservation.cover(10, deadline_in(60))
        entry = service.machine.objects.get(reservation.object)
        assert (entry.size, entry.time_ms) == (10, 5000 + RESERVATION_S * 1000)
    with pytest.raises(ReservationEnded):
        await reservation.cover(10, deadline_in(60))


async def test_a_reservation_waits_through_an_election_but_not_for_a_quota(monkeypatch) -> None:
    monkeypatch.setattr(reservations, "RETRY_S", 0)
    service = Service(
        QuotaExceeded("full", limit=1, size=2, flag=""), NoLeader(""), Overloaded(""), CommitTimeout("")
    )
    with pytest.raises(QuotaExceeded):
        await Reservation(service).cover(1, deadline_in(60))


async def test_an_unconfirmed_reservation_leaves_no_doubt_about_the_clients_write() -> None:
    with pytest.raises(NoLeader, match="nothing was written"):
        await Reservation(Service(CommitTimeout(""))).cover(1, deadline_in(0))
