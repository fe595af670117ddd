"""One team's keys with a TTL have reached the limit of leases."""

import pytest

from raftkv.kv.machine import Machine
from raftkv.kv.operations import GrantLease, LeasedPut, SetPrefixQuota, Touch
from raftkv.kv.quotas import PrefixQuota
from tests.unit.kv.history.summaries import begin, run


@pytest.fixture(autouse=True)
def few_leases(monkeypatch) -> None:
    monkeypatch.setattr("raftkv.kv.operations.leases.LEASES_MAX", 30)


def accepted(machine: Machine, commands) -> int:
    return sum(not machine.apply(machine.applied_index + 1, 0, each).result.failed for each in commands)


def expiring(prefix: bytes) -> list[LeasedPut]:
    return [LeasedPut(prefix + b"%d" % number, b"", ttl_ms=1_000) for number in range(40)]


@pytest.mark.parametrize("parent", [b"", b"teams/"])
@pytest.mark.parametrize(("isolates", "reserve"), [(True, 3), (False, 0)])
def test_other_teams_and_locks_have_a_reserve_each(parent: bytes, isolates: bool, reserve: int) -> None:
    machine = begin(Machine(), isolates=isolates)
    if parent:
        run(machine, SetPrefixQuota(parent + b"b/", PrefixQuota()))
    assert [accepted(machine, expiring(parent + team)) for team in (b"a/", b"b/", b"c/")] == [30, reserve, 0]
    assert accepted(machine, [GrantLease(1_000)] * 10) == reserve


@pytest.mark.parametrize("isolates", [True, False])
@pytest.mark.parametrize("command", [Touch(b"a/0"), Touch(b"a/0", ttl_ms=5), expiring(b"a/")[0]])
def test_a_write_that_adds_no_lease_passes_from_its_level_on(command, isolates: bool) -> None:
    machine = begin(Machine(), isolates=isolates)
    run(machine, *expiring(b"a/"))
    assert accepted(machine, [command]) == isolates
    assert machine.leases.count <= 30
