"""Programs written against any release keep working: today's public surface contains each recorded one."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.releases.comparison import assert_compatible, incompatibilities
from tests.releases.history import RELEASES, TODAY, Release, checkout
from tests.releases.record import collect_surface

# `RAFTKV_COMPAT` decides at run time. Without it, the default is still 10.
ATTEMPTS = r"(queue|Queue) > defaults > attempts_max > was '10'"
# The probe has more time, since its start is slow on a busy host.
PROBE = r"^compose > .* > healthcheck > timeout > was '3s'"
# One port serves both HTTP/1.1 and gRPC. `service.appProtocol` sets a protocol.
APP_PROTOCOL = r"> ports > api > appProtocol is gone"
# Helm deleted the pod before `helm test --logs` could read its log, so that command failed.
TEST_POD = r"Pod kv-raftkv-test > metadata > annotations > helm.sh/hook-delete-policy "
# A node is one process: see "Deprecated names" in docs/operate/upgrade.md.
WORKERS = r"serve > defaults > --workers |^image > ENV > RAFTKV_WORKERS"
# The document called every value that is JSON an `Item`, and a part of one JSON, so generated clients failed
# on them. The fields of `Item` are still compared, under `GET /v1/kv`.
JSON_VALUES = (
    r"GET /v1/kv/\{key\} > responses > 200 > (content > )?application/json > "
    r"|GET /v1/kv(/\{key\})? > responses > 206 > (content > )?application/json is gone"
)

# Differences that break no program, or that a later release has published already, as patterns.
DELIBERATE = {
    "e1de67b": [
        JSON_VALUES,
        # The second release rebuilt the deployments and their alerts. Its own are compared instead.
        r"^(rendered|chart defaults|compose) > ",
        r"^alerts > Raftkv(NoLeader|NodeDown) is gone",
        # See "Upgrade from 0.1.0" in CHANGELOG.md.
        r"serve > defaults > --(route|snapshots-kept|snapshots-age-seconds-max) ",
        # It was listed with a flag that no node took.
        r"^limits > idempotency_key_bytes_max is gone",
        # These defaults are the same, but are stated in another place.
        r"Client > defaults > endpoints|debug bundle > defaults > -f ",
        # The document listed a header that a node never sent.
        r"GET /v1/kv > responses > 304 > headers > X-Content-Type-Options is gone",
        # These fields are missing only from things that this release could not create: keys that are not
        # UTF-8, grants of named roles, and tokens for identities.
        r"GET /v1/kv/\{key\} > .* > \.key always is gone",
        r"/v1/tokens > .*\.grants\[\]\.prefix always is gone",
        r"POST /v1/tokens > responses > 201 > .* > \.token always is gone",
        # A grant may name any role now, so the schema no longer lists the three built-in ones.
        r"/v1/tokens > .*\.grants\[\]\.role = (read|write|admin) is gone",
    ],
    "683bbb5": [
        TEST_POD,
        JSON_VALUES,
        # Problem has the first release's order again, and also accepts this one: see test_deprecated.py.
        r"Problem > accepts > (settled|request_id|fields) at position \d is gone",
        APP_PROTOCOL,
        PROBE,
        WORKERS,
    ],
    "347a8e21": [
        TEST_POD,
        JSON_VALUES,
        # Only the package's own decorators called it, and the manual never named it.
        r"Replica > \.check_may_block is gone",
        # See "Legacy behavior" in docs/operate/upgrade.md.
        r"kv export > defaults > --format ",
        APP_PROTOCOL,
        ATTEMPTS,
        PROBE,
        WORKERS,
    ],
    "a7144801": [TEST_POD, ATTEMPTS, JSON_VALUES],
    "3a30fc97": [TEST_POD, JSON_VALUES],
    "b12c6996": [TEST_POD],
    "697d8fb9": [TEST_POD],
    "cc65b700": [],
    "fb61c602": [],
    "6eea16e5": [],
    "08d7f777": [],
    "14391dcb": [],
    "88cfbc33": [],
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
    assert_compatible(recorded_surface(release), current_surface, DELIBERATE[release.commit])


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
