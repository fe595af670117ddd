"""Programs written against any release keep working: today's public surface contains each recorded one."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.releases.history import RELEASES, TODAY, Release, checkout
from tests.releases.record import collect_surface
from tests.releases.surface import incompatibilities

# Differences that break no program, as patterns for each release.
DELIBERATE = {
    "e1de67b": [
        # The document listed responses that a node never sent.
        r"GET /v1/kv > responses > 304 > headers > X-Content-Type-Options is gone",
        r"DELETE /v1/kv > responses > 412 > (headers > ETag|codes > precondition_failed) is gone",
        # These fields are missing only from things that this release could not create: keys that are not
        # UTF-8, grants of named roles, and tokens for identities.
        r"GET /v1/kv/\{key\} > .* > \.key always is gone",
        r"/v1/tokens > .*\.grants\[\]\.prefix always is gone",
        r"POST /v1/tokens > responses > 201 > .* > \.token always is gone",
        # A grant may name any role now, so the schema no longer lists the three built-in ones.
        r"/v1/tokens > .*\.grants\[\]\.role = (read|write|admin) is gone",
    ],
    "683bbb5": [
        # Problem has the first release's order again, and also accepts this one: see test_deprecated.py.
        r"Problem > accepts > (settled|request_id|fields) at position \d is gone",
    ],
    "347a8e21": [
        # Only the package's own decorators called it, and the manual never named it.
        r"Replica > \.check_may_block is gone",
    ],
    "a7144801": [],
    "3a30fc97": [],
}


def recorded_surface(release: Release) -> dict[str, Any]:
    return json.loads((release.golden / "surface.json").read_text())


@pytest.fixture(scope="module")
def current_surface(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    metrics = recorded_surface(RELEASES[-1])["metrics"]["served"]
    return collect_surface(TODAY, tmp_path_factory.mktemp("surface"), metrics)


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_nothing_that_a_release_offered_was_removed(
    release: Release, current_surface: dict[str, Any]
) -> None:
    actual = list(incompatibilities(recorded_surface(release), current_surface))
    allowed = DELIBERATE[release.commit]

    assert [fact for fact in actual if not any(re.search(pattern, fact) for pattern in allowed)] == []
    assert [pattern for pattern in allowed if not any(re.search(pattern, fact) for fact in actual)] == []


@pytest.mark.soak
@pytest.mark.needs("git history")
@pytest.mark.parametrize("upgraded", [2, 3])
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_command_of_a_release_works_during_and_after_an_upgrade(
    release: Release, upgraded: int, tmp_path: Path
) -> None:
    old = checkout(release)
    actual = collect_surface(old, tmp_path, nodes=[TODAY] * upgraded)["output"]
    # Commands that read files or the store themselves need the new release once the level has risen.
    recorded = recorded_surface(release)["output"]
    through_nodes = {
        line: child for line, child in recorded.items() if not re.search(r"\$(STORE|DATA)", line)
    }
    assert list(incompatibilities(through_nodes, actual)) == []


@pytest.mark.parametrize(
    ("recorded", "current", "expected"),
    [
        ({"a": {"b": [1]}}, {"a": {"b": [1, 2], "c": 3}, "d": 4}, []),
        ({"a": {"b": 1}}, {"a": {}}, ["a > b is gone"]),
        ({"flags": ["--a", "--b"]}, {"flags": ["--b", "--c"]}, ["flags > --a is gone"]),
        ({"exit": 3}, {"exit": 1}, ["exit > was 3, is 1"]),
        ({".ready": {"[]": "string"}}, {".ready": "number"}, [".ready > was {'[]': 'string'}, is 'number'"]),
        ({"requires": ["a", "b"]}, {"requires": ["b", "c"]}, ["c is now required"]),
        ({"a": None, "b": "string"}, {"a": "string", "b": None}, []),
    ],
)
def test_only_additions_are_compatible(recorded: Any, current: Any, expected: list[str]) -> None:
    assert list(incompatibilities(recorded, current)) == expected
