"""Programs written against the latest release keep working: today's public surface contains its surface."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.releases.comparison import assert_compatible, incompatibilities
from tests.releases.history import LATEST, ROOT, TODAY, checkout
from tests.releases.record import collect_surface
from tests.releases.removals import DELIBERATE

RECORDED = json.loads((LATEST.golden / "surface.json").read_text())


def test_nothing_that_the_latest_release_offered_was_removed(tmp_path: Path) -> None:
    current = collect_surface(TODAY, tmp_path, RECORDED["metrics"]["served"])
    assert_compatible(RECORDED, current, list(DELIBERATE))


def test_every_removal_has_an_upgrade_step() -> None:
    unreleased, _, _ = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {LATEST.version} ")
    steps = " ".join(unreleased.partition(f"### Upgrade from {LATEST.version}")[2].split())
    assert [words for words in DELIBERATE.values() if words not in steps] == []


@pytest.mark.soak
@pytest.mark.needs("git history")
@pytest.mark.parametrize("upgraded", [2, 3])
def test_the_command_of_the_latest_release_works_during_and_after_an_upgrade(
    upgraded: int, tmp_path: Path
) -> None:
    actual = collect_surface(checkout(LATEST), tmp_path, nodes=[TODAY] * upgraded)["output"]
    # Commands that read files or the store themselves need the new release once the level has risen.
    through_nodes = {
        line: child for line, child in RECORDED["output"].items() if not re.search(r"\$(STORE|DATA)", line)
    }
    differences = incompatibilities(through_nodes, actual)
    assert [each for each in differences if not any(re.search(known, each) for known in DELIBERATE)] == []
