"""The simulated operator of the stores loses nothing, and the oracle detects the bugs that once did."""

from __future__ import annotations

import itertools
import re

import pytest

from tests.sim.launcher import simulate
from tests.sim.mutants import planted
from tests.sim.program.store_mutants import MUTANTS
from tests.sim.program.store_operator import BACKUP_EPISODES, DAMAGE_EPISODES, EPISODES
from tests.sim.program.store_world import Story

# mutant -> how the violation begins. Any other violation is a real bug.
EXPECTED_VIOLATIONS = {
    "move-copies-no-values": "recoverability",
    "mirror-reflects-the-store": "recoverability",
    "old-disks-reuse-numbers": "other history",
    "mover-ignores-the-mirror": "recoverability|no progress: waiting for (the alarms to end|small/)",
    "upload-skips-the-mirror": "recoverability",
    "leader-forgets-the-mirror": "recoverability|no progress: .* has lost values",
    "one-node-moves-the-cluster": "store",
    "unreadable-part-is-an-outage": "no progress: waiting for the (alarms to end|repairs)",
    "full-store-frees-nothing": r"no progress: waiting for \S+ to free space",
    "backup-shares-lost-chunks": "recoverability",
    "leader-applies-its-own-window": "recoverability",
    "url-identifies-a-store": "no progress: waiting for the move",
    "quiet-log-never-expires": "no progress: waiting for the log to expire",
    "status-ignores-lost-values": "no progress: waiting for the damage to be recorded",
    "blocked-object-is-an-outage": "no progress: waiting for (a restore around|the damage|a backup)",
    "listing-proves-a-loss": "false alarm",
    "timeouts-are-fixed": "no progress: waiting for (an upload|its copy|a backup|a copy of the backup)",
}


@pytest.mark.parametrize("episode", [*EPISODES, *BACKUP_EPISODES, *DAMAGE_EPISODES])
def test_an_episode_loses_nothing(episode: str) -> None:
    seed = next(seed for seed in itertools.count() if Story.of(seed).episodes == (episode,))

    result = simulate("--program", "--stores", "--seed", str(seed))

    assert result.returncode == 0, result.stdout + result.stderr
    assert "checked read" in result.stdout
    assert "checked write" in result.stdout
    assert f"1 {episode.replace('_', ' ')}" in result.stdout


def test_the_advice_after_a_loss_works_for_an_encrypted_store() -> None:
    stories = enumerate(map(Story.of, itertools.count()))
    seed = next(seed for seed, each in stories if each.is_encrypted and each.episodes == ("lose_the_store",))
    result = simulate("--program", "--stores", "--seed", str(seed))
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_bug_can_be_planted(mutant) -> None:
    with planted(mutant):
        assert mutant.can_show(mutant.seed)


@pytest.mark.soak
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_planted_bug_is_found_within_300_seeds(mutant) -> None:
    result = simulate("--program", "--stores", "--mutant", mutant.name, "--seeds", "300")

    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(rf"seed +\d+ \(({EXPECTED_VIOLATIONS[mutant.name]})", result.stdout), result.stdout
