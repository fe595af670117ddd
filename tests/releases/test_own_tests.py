"""Each release's own tests of public behaviour pass with today's code. See `own_tests/__init__.py`."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.releases import own_tests
from tests.releases.history import RELEASES, Release

pytestmark = [pytest.mark.needs("git history"), pytest.mark.filterwarnings("default:a known race")]

MISSING = {
    # The runner of this manual was a part of the product. `test_readmes.py` runs its README.
    "e1de67b": ("import", "objects", "embedding", "etcd", "manual"),
    "683bbb5": ("import", "objects", "embedding"),
}
SINCE_0_4 = ("operating", "failover")  # The gate runs these parts only from 0.4.0 on.
# A test is skipped when an internal name that it uses is gone. If a whole file depends on that name, the gate
# would shrink unnoticed. So this many of the latest release's tests must pass: nine tenths of what did.
PASSED_MIN = {
    "commands": 324,
    "import": 717,
    "client": 440,
    "objects": 163,
    "embedding": 36,
    "http": 390,
    "etcd": 109,
    "operating": 207,
    "failover": 84,
    "chart": 260,
    "manual": 16,
}


# A single test runs every page of the manual, so any edit would repeat them all. The release checks run it.
@pytest.mark.parametrize("part", [part for part in own_tests.PARTS if part != "manual"])
def test_the_changed_tests_of_the_latest_release_pass(part: str, tmp_path: Path) -> None:
    if not (changed := own_tests.changed(RELEASES[-1], part)):
        pytest.skip("today's suite repeats all of them")
    assert_pass(RELEASES[-1], part, tmp_path, passed_min=0, only=changed)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("release", "part"),
    [
        (release, part)
        for release in RELEASES
        for part in own_tests.PARTS
        if part not in MISSING.get(release.commit, ()) and (release.level >= 7 or part not in SINCE_0_4)
    ],
    ids=str,
)
def test_the_tests_of_a_release_pass(release: Release, part: str, tmp_path: Path) -> None:
    assert_pass(release, part, tmp_path, passed_min=PASSED_MIN[part] if release is RELEASES[-1] else 1)


def assert_pass(
    release: Release, part: str, tmp_path: Path, *, passed_min: int, only: Sequence[str] = ()
) -> None:
    """A race in a released test can never be fixed, so a test that is listed with its race may run twice."""
    report, cache = tmp_path / "report.xml", f"--override-ini=cache_dir={tmp_path}"
    status = own_tests.run(release, part, cache, f"--junitxml={report}", only=only)
    passed, races = read_report(report.read_text())
    if status == pytest.ExitCode.TESTS_FAILED and all(races.values()):
        warnings.warn(f"a known race: {races}", stacklevel=1)
        status = own_tests.run(release, part, cache, "--last-failed", only=only)
    advice = f"repeat with: python -m {own_tests.__name__} {release} {part} -rs"
    assert status in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), advice
    assert passed >= passed_min, advice


def read_report(xml: str) -> tuple[int, dict[str, bool]]:
    """Returns how many tests passed, and for each one that failed, whether it is listed with a race."""
    passed, races = 0, {}
    for case in ElementTree.fromstring(xml).iter("testcase"):
        outcomes = {child.tag for child in case}
        if outcomes & {"failure", "error"}:
            test = f"{case.get('classname')}.{case.get('name')}"
            races[test] = case.find("properties/property[@name='race']") is not None
        else:
            passed += "skipped" not in outcomes
    return passed, races


def test_only_a_listed_test_counts_as_a_race() -> None:
    race = '<properties><property name="race" value="why"/></properties>'
    cases = {
        "a": "",
        "b": "<skipped/>",
        "c": "<failure/>",
        "d": f"{race}<failure/>",
        "e": "<error/>",
        "f": race,
    }
    xml = "".join(f'<testcase classname="t" name="{name}">{body}</testcase>' for name, body in cases.items())
    assert read_report(f"<all>{xml}</all>") == (2, {"t.c": False, "t.d": True, "t.e": False})
