import shutil
import signal
import time

import pytest

from tests.campaigns.careless_operator.deployments import Hosts, Pods
from tests.campaigns.careless_operator.oracle import Oracle
from tests.campaigns.careless_operator.plan import plan
from tests.cluster.workstations import FOUNDERS, workstation
from tests.model.history import Violation
from tests.releases.history import ROOT
from tests.support.seeds import seeds

pytestmark = [pytest.mark.soak, pytest.mark.needs("namespaces")]

STEP_S = 900

# Each bug has the first seed to try, and the replacements in the chart and in the source that remove its fix.
BUGS = {
    "requested": (0, {'[ -e \\"$decided\\" ]': "false"}, {}),
    "needed": (1, {"RAFTKV_RECOVERING": "UNUSED", "--wait=30s": "--no-strict"}, {}),
    "one cluster": (2, {}, {"raftkv/node/succession.py": ("_is_superseded(own, serving)", "False")}),
    "no loss": (4, {}, {"raftkv/restore/later_writes.py": ("log_end_of(backup) <= own.last", "True")}),
}


def play(deployment, seed):
    deployment.deploy()
    oracle = Oracle(deployment)
    for step in plan(seed):
        signal.alarm(STEP_S)  # This replaces the timeout of conftest.py, which is for a whole test.
        print(time.strftime("%T"), step, flush=True)
        oracle.run(step)
    print(f"seed {seed}: {oracle.writes} writes, {len(oracle.parents) - 1} recoveries")


def play_on_pods(directory, seed, values=None, edit=str):
    directory.mkdir()
    with Pods(directory, has_store=seed % 2 == 0, values=values or {}, edit=edit) as pods:
        play(pods, seed)


@pytest.mark.parametrize("seed", seeds(7))
def test_pods(tmp_path, seed):
    play_on_pods(tmp_path / "pods", seed)


@pytest.mark.needs("systemd-nspawn", "curl")
@pytest.mark.parametrize("seed", seeds(7))
def test_hosts(tmp_path, monkeypatch, seed):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with workstation(tmp_path, FOUNDERS) as admin:
        play(Hosts(admin, has_store=seed % 2 == 0), seed)


@pytest.mark.parametrize("violation", BUGS)
def test_the_campaign_finds_a_bug_whose_fix_is_removed(tmp_path, violation):
    first_seed, in_chart, in_source = BUGS[violation]
    for package in ("raftkv", "cluster"):
        shutil.copytree(ROOT / package, tmp_path / package)
    for name, (old, new) in in_source.items():
        text = (tmp_path / name).read_text()
        assert old in text
        (tmp_path / name).write_text(text.replace(old, new))

    def edit(text):
        for old, new in in_chart.items():
            text = text.replace(old, new)
        return text

    def search():
        values = {"extraEnv": [{"name": "PYTHONPATH", "value": str(tmp_path)}]}
        for seed in range(first_seed, 42, 14):  # These begin with the same sequence.
            play_on_pods(tmp_path / str(seed), seed, values, edit)

    with pytest.raises(Violation) as found:
        search()
    assert found.value.kind == violation, found.value
