"""Each release's own tests of public behaviour pass with today's code. See `own_tests/__init__.py`."""

from __future__ import annotations

import pytest

from tests.releases import own_tests
from tests.releases.history import RELEASES, Release

pytestmark = pytest.mark.needs("git history")

MISSING = {
    # The runner of this manual was a part of the product. `test_readmes.py` runs its README.
    "e1de67b": ("import", "objects", "embedding", "manual"),
    "683bbb5": ("import", "objects", "embedding"),
}


@pytest.mark.parametrize(
    ("release", "part"),
    [
        pytest.param(release, part, marks=() if release is RELEASES[-1] else pytest.mark.soak)
        for release in RELEASES
        for part in own_tests.PARTS
        if part not in MISSING.get(release.commit, ())
    ],
    ids=str,
)
def test_the_tests_of_a_release_pass(release: Release, part: str) -> None:
    assert own_tests.run(release, part) == 0, f"repeat with: python -m {own_tests.__name__} {release} {part}"
