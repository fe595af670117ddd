"""Quotas hold under every fault, and the simulation detects their mutants."""

from __future__ import annotations

import pytest

from raftkv.kv.machine import Machine
from raftkv.kv.quotas import Account, QuotaTable
from tests.sim.mutants import Edit, Mutant, planted, read_sources
from tests.sim.quotas import run_quotas
from tests.support.seeds import seeds

pytestmark = pytest.mark.interpreted  # It patches the engine.

MUTANTS = {
    "a delete frees nothing": Edit(Machine, "remove", "self.quotas.charge(key, old, DELETED)", "pass"),
    "a range delete frees nothing": Edit(Machine, "remove_range", "self.quotas.release_run(run)", "pass"),
    "a transaction ignores its ranges": Edit(QuotaTable, "charge_all", "changes.runs or ", ""),
    "a transaction has one segment": Edit(QuotaTable, "charge_all", "key < bounds[following - 1] or ", ""),
    "a snapshot is not recounted": Edit(QuotaTable, "load", "account.used.add(used)", "pass"),
    "a copy counts from zero": Edit(QuotaTable, "copy_derived", "replace(account.used)", "Usage()"),
    "one key too many": Edit(Account, "rejection", "used.keys + keys > quota.keys", "used.keys > quota.keys"),
    "a refusal leaves a lease": Edit(Machine, "write", "self.leases.remove_if_unused(lease_of(new))", "pass"),
}


@pytest.mark.parametrize("seeds_min", [10, pytest.param(30, marks=pytest.mark.soak)])
def test_usage_equals_a_recount_and_no_quota_is_exceeded(seeds_min: int) -> None:
    """Only about one seed in five installs a snapshot, so the sweep goes on until it has seen everything."""
    refusals = (f"{kind} refused" for kind in ("Put", "Transaction", "GrantOwnedLease", "OwnedClaim"))
    unseen = {*refusals, "expiries that freed a quota", "snapshots installed", "restored with quotas"}
    for number, seed in enumerate(seeds(100), 1):
        result = run_quotas(seed)
        assert result.violation is None, f"seed {seed}: {result.message}"
        unseen -= {event for event, count in result.counts.items() if count}
        if number >= seeds_min and not unseen:
            break
    assert not unseen


@pytest.mark.soak
@pytest.mark.parametrize("name", MUTANTS)
def test_a_planted_bug_is_found(name: str) -> None:
    mutant = Mutant(name, name, (MUTANTS[name],))
    read_sources([mutant])
    with planted(mutant):
        violation = next(filter(None, (run_quotas(seed).violation for seed in range(50))), None)
    assert violation in ("usage", "quota", "refusal", "state-machine safety")
