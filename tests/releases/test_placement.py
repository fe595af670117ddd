"""Beside a member of 0.5.0, zones and priorities do no harm, and the tools say what needs the upgrade."""

import pytest

from raftkv.levels import WITH_PLACEMENT
from tests.cluster.commands import run_text
from tests.releases.history import RELEASES, TODAY, MixedCluster, checkout
from tests.support.waiting import wait_settled, wait_until

pytestmark = pytest.mark.needs("git history")


def test_priorities_and_demotions_begin_with_the_last_upgrade(tmp_path, monkeypatch):
    monkeypatch.setattr("cluster.commands.diagnosis.doctor.SAMPLE_SECONDS", 0)
    with MixedCluster(tmp_path, TODAY) as cluster:

        def run(*words):
            return run_text(*words, "--endpoints", cluster.api_url("n1"))

        cluster.builds["n3"] = checkout(next(each for each in RELEASES if each.level == WITH_PLACEMENT - 1))
        cluster.own_args = {name: ["--zone=n1=a,n2=b", "--leader-priority=n2=90"] for name in ("n1", "n2")}
        cluster.start_all()
        cluster.wait_level()
        for leader in ("n1", "n3", "n2"):
            wait_until(lambda to=leader: run("member", "transfer-leader", "--to", to).returncode == 0)
            assert run("kv", "put", "leader", leader).returncode == 0
            assert "needs raftkv 0.6.0" in run("member", "demote", "n1").stderr
        findings = run("doctor").stdout
        assert "--leader-priority has no effect until every member runs raftkv 0.6.0" in findings
        assert "the zone of n3 is unknown" in findings

        cluster.stop("n3")
        cluster.builds["n3"] = TODAY
        cluster.start("n3")
        cluster.wait_level()
        wait_settled(cluster)
        wait_until(
            lambda: [each["leader_priority"] for each in cluster.status("n3")["members"]] == [50, 90, 50]
        )
        assert run("member", "demote", "n1").returncode == 0
