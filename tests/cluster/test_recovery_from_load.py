"""A deployed cluster recovers from each kind of burst, and the oracle notices when it does not. The bursts
are small here. `tests/campaigns/endurance.py` runs them at full size."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import pytest

from tests.campaigns.endurance import GROWTH_MIB_MAX, growth
from tests.deployed import recovery
from tests.deployed.bursts import KINDS, Bursts
from tests.deployed.caller import Caller
from tests.deployed.cluster import DeployedCluster, deployed
from tests.deployed.machines import Machines
from tests.deployed.neighbour import busy_neighbour
from tests.deployed.recovery import check_recovery
from tests.model.history import Violation

pytestmark = pytest.mark.needs("mounts")


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Machines:
    return Machines(tmp_path_factory.mktemp("machines"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, machines: Machines) -> Iterator[DeployedCluster]:
    with deployed(tmp_path_factory.mktemp("nodes"), command_prefix=machines.command_prefix) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def bursts(cluster: DeployedCluster) -> Bursts:
    return Bursts(cluster, Random(0), scale=0.02)


def test_everybody_is_served_after_bursts(cluster: DeployedCluster, bursts: Bursts) -> None:
    with busy_neighbour(cluster):
        for kind in KINDS:
            bursts.run(kind, "n1")
    check_recovery(cluster, [bursts.team])


def test_a_crowded_machine_harms_no_other_node(
    cluster: DeployedCluster, machines: Machines, bursts: Bursts, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower = cluster.stopping_order()[0]
    with machines.crowding_out(cluster, follower), monkeypatch.context() as patch:
        check_recovery(cluster, [bursts.team], sick=[follower])
        assert f"{follower} has the alarm" in complaint(cluster, patch)
    check_recovery(cluster, [bursts.team])


def test_the_oracle_notices_what_is_held(cluster: DeployedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        Caller(cluster, "n2", cluster.neighbour.token) as caller,
        caller.open("GET", "/v1/watch?prefix=neighbour/"),
    ):
        assert "'watches': 1" in complaint(cluster, monkeypatch)


def test_the_oracle_notices_a_refusal(cluster: DeployedCluster) -> None:
    frozen = cluster.add_team("frozen")
    with cluster.client() as admin:
        admin.set_prefix_quota("frozen/", bytes_max=100)
    with pytest.raises(Violation, match="over_quota"):
        check_recovery(cluster, [frozen])


def test_a_leak_counts_as_growth_and_a_burst_does_not() -> None:
    flat = [100, 105, 160] * 10
    assert growth(flat) == 0
    assert growth([mib + number for number, mib in enumerate(flat)]) > GROWTH_MIB_MAX


def complaint(cluster: DeployedCluster, patch: pytest.MonkeyPatch) -> str:
    patch.setattr(recovery, "SERVED_AFTER_S", 0)
    patch.setattr(recovery, "CLEAN_AFTER_S", 0)
    with pytest.raises(Violation) as raised:
        check_recovery(cluster, [])
    return str(raised.value)
