"""Each release's own tests of public behaviour pass with today's code. See `own_tests/__init__.py`."""

from __future__ import annotations

import warnings
from pathlib import Path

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
@pytest.mark.filterwarnings("default:flaky tests of a release")
def test_the_tests_of_a_release_pass(release: Release, part: str, tmp_path: Path) -> None:
    """A race in a released test can never be fixed, so the tests that failed run once more, with a warning.
    A changed behaviour fails both times. Today's copies of these tests get no second run."""
    cache = f"--override-ini=cache_dir={tmp_path}"
    status = own_tests.run(release, part, cache)
    if status == pytest.ExitCode.TESTS_FAILED:
        failed = (tmp_path / "v/cache/lastfailed").read_text()
        status = own_tests.run(release, part, cache, "--last-failed")
        if status == pytest.ExitCode.OK:
            warnings.warn(f"flaky tests of a release: {failed}", stacklevel=1)
    assert status == pytest.ExitCode.OK, f"repeat with: python -m {own_tests.__name__} {release} {part}"
