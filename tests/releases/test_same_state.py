"""Members of different releases apply one log, so they must reach the same results, hashes and snapshots."""

from __future__ import annotations

import subprocess

import pytest

from tests.releases.history import RELEASES, ROOT, TODAY, Build, checkout, source_of

PROGRAM = "tests/releases/random_log.py"
# The fields of the state that the last release lacks, as they must remain. A new release empties this.
NEW_FIELDS = ", epochs=()"


@pytest.mark.needs("git history")
@pytest.mark.parametrize("seeds", [range(30), pytest.param(range(30, 400), marks=pytest.mark.soak)], ids=str)
def test_a_random_log_has_the_same_effect_as_in_the_last_release(seeds: range) -> None:
    def transcript(build: Build, program: str) -> list[str]:
        command = build.python("-c", program, str(seeds.start), str(seeds.stop))
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()

    expected = transcript(checkout(RELEASES[-1]), source_of(RELEASES[-1], PROGRAM))
    assert len(expected) > 100 * len(seeds)
    for ours, theirs in zip(transcript(TODAY, (ROOT / PROGRAM).read_text()), expected, strict=True):
        assert ours.replace(NEW_FIELDS, "") == theirs


@pytest.mark.needs("git history")
def test_queue_commands_have_the_same_effect_as_in_the_last_release() -> None:
    program = (ROOT / "tests/releases/random_queues.py").read_text()
    actual, expected = (
        subprocess.check_output(build.python("-c", program), text=True)
        for build in (TODAY, checkout(RELEASES[-1]))
    )
    assert all(f"state='{state}'" in expected for state in ("completed", "ready", "delayed", "dead"))
    for ours, theirs in zip(actual.splitlines(), expected.splitlines(), strict=True):
        assert ours.replace(NEW_FIELDS, "") == theirs
