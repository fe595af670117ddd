"""Members of different releases apply one log, so they must reach the same results, hashes and snapshots."""

from __future__ import annotations

import subprocess

import pytest

from tests.releases.history import LATEST, ROOT, TODAY, checkout, source_of

pytestmark = pytest.mark.needs("git history")

# The fields of the state that the latest release lacks, as they must remain. A new release empties this.
NEW_FIELDS = ""


def same_transcript(program: str, *arguments: str) -> str:
    """Returns what the program prints. It uses internals, so each build runs its own copy."""
    path = f"tests/releases/{program}"
    actual, expected = (
        subprocess.check_output(build.python("-c", source, *arguments), text=True)
        for build, source in ((TODAY, (ROOT / path).read_text()), (checkout(LATEST), source_of(LATEST, path)))
    )
    for ours, theirs in zip(actual.splitlines(), expected.splitlines(), strict=True):
        assert ours.replace(NEW_FIELDS, "") == theirs
    return expected


@pytest.mark.parametrize("seeds", [range(30), pytest.param(range(30, 400), marks=pytest.mark.soak)], ids=str)
def test_a_random_log_has_the_same_effect_as_in_the_last_release(seeds: range) -> None:
    transcript = same_transcript("random_log.py", str(seeds.start), str(seeds.stop))
    assert transcript.count("\n") > 100 * len(seeds)


def test_queue_commands_have_the_same_effect_as_in_the_last_release() -> None:
    transcript = same_transcript("random_queues.py")
    assert all(f"state='{state}'" in transcript for state in ("completed", "ready", "delayed", "dead"))
