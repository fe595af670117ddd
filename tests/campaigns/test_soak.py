"""Each campaign of `scripts/soak` runs for a moment, so that none breaks unnoticed."""

import random
import shlex
import subprocess
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.campaigns import soak
from tests.campaigns.soak import ROOT, campaigns

CAMPAIGNS = {campaign.name: campaign for campaign in campaigns()}

# These first build large Go programs or a Debian system, or download another project and its libraries.
LONG_BUILDS = {
    "robustness",
    "kubernetes",
    "etcd-suite",
    "planned-work",
    "jetcd",
    "npm",
    "python",
    "platforms",
    "auto-restore",
    "helm",
    "rollbacks",
    "docker-build",
    "installation",
    "ceph-18",
    "ceph-20",
    "runbook",
}


def moment(name, arguments, *needs):
    """The arguments follow those of the campaign's first round, and so override them."""
    return pytest.param(name, shlex.split(arguments), marks=pytest.mark.needs(*needs), id=name)


MOMENTS = [
    moment("simulation", "--seeds 2"),
    moment("planted-bugs", "-k half-a-revision"),
    moment("exhaustive", "-m slow -k vote-twice"),
    moment("backups", "--seeds 1 --jobs 1"),
    moment("operator", "--collect-only", "namespaces"),  # Each seed takes minutes.
    moment("ceph-faults", "--help"),  # Its Ceph takes a minute to start.
    moment("checks", "--seeds 1"),
    moment("load", "--seconds 2 --mib-per-second 1 --round-trip 60"),
    moment("nightly", "--store directory --rounds 2"),
    moment("nemesis", "--minutes 0.05", "namespaces"),
    moment("endurance", "--once --only writes --scale 0.01", "linux"),
    moment("memory", "--help"),  # Filling its nodes takes a minute.
    moment("applications", "--help"),  # tests/applications/test_faults.py runs its faults.
    moment("etcd", "--collect-only"),  # Its tests build etcd first.
    moment("cluster", "-k test_a_new_idempotency_key_is_used"),
    moment("console", "--collect-only", "chromium"),  # Its test fills seven nodes first.
    moment("objects", "-m 'not soak' -k test_random_hooks"),
    moment("releases", "-k 347a8e21-objects", "git history"),
    moment("dependencies", "--collect-only"),  # Its tests install two environments first.
    moment("siege", "--each --only every_route --times 1"),
    moment("failover", "--fault kill-store-leader", "patroni", "pg_lsclusters", "namespaces"),
    moment("fuzz", "--inputs 100 --target handshake_acceptor"),
    moment("crashes", "-k test_kill_at_every_operation"),
    moment("examples", "-k test_a_damaged_file_is_ignored"),
    moment(
        "mutation",
        "--mutants 2 --score 0 --only raftkv/node/peers/identity.py tests/unit/node/peers/test_identity.py",
    ),
]


@pytest.mark.soak
@pytest.mark.parametrize(("name", "arguments"), MOMENTS)
def test_a_campaign_runs(name, arguments):
    command = CAMPAIGNS[name].command(random.Random(0), 0, 0.0)

    result = subprocess.run([*command, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("minutes", [0, 7, 60])
def test_the_simulation_divides_any_time_between_all_its_modes(minutes, monkeypatch, tmp_path):
    seeds, clock = Counter(), SimpleNamespace(monotonic=lambda: 60 * seeds.total() / soak.SEEDS_PER_MINUTE)

    def run_round(command, log, timeout_s):
        log.touch()
        at = command.index("--seeds")
        seeds[tuple(command[2:at])] += int(command[at + 1])

    monkeypatch.setattr(soak, "time", clock)
    monkeypatch.setattr(soak, "run_round", run_round)
    soak.run(replace(CAMPAIGNS["simulation"]), minutes, random.Random(0), tmp_path)
    assert seeds.keys() == set(soak.INTERPRETED_SIMULATIONS)
    assert max(seeds.values()) <= 2 * min(seeds.values())


def test_no_campaign_is_forgotten():
    names = {name.removeprefix("compiled-") for name in CAMPAIGNS}
    assert names - {"smoke", "fast-tests"} == LONG_BUILDS | {each.id for each in MOMENTS}


def test_the_manual_says_what_each_campaign_checks():
    page = (ROOT / "tests" / "README.md").read_text()
    assert [name for name in CAMPAIGNS if f"`{name.removeprefix('compiled-')}`" not in page] == []


def test_every_soak_test_belongs_to_a_campaign():
    paths = {ROOT / word for each in CAMPAIGNS.values() for word in each.command(random.Random(0), 0, 0.0)}
    texts = {file: file.read_text() for file in ROOT.glob("tests/**/test_*.py")}
    files = {file for file, text in texts.items() if "mark.soak" in text or "mark.pre_release" in text}
    assert [file for file in files if paths.isdisjoint({file, *file.parents})] == []
