"""A pytest plugin that runs tests a second time as one team of a shared cluster.

    pytestmark = pytest.mark.team("app/")

In that run, the node requires tokens. The `client` fixtures, `raftkv_node.client` and all commands have a
token whose role permits only these prefixes. The role gains and loses another prefix for as long as the test
runs, and each such change advances the revision. A test's own marker replaces that of its file, and `team()`
leaves the test out. The second run is `slow`.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from tempfile import TemporaryDirectory
from threading import Event
from typing import TYPE_CHECKING, Any

import pytest

from tests.waiting import HANG_S

if TYPE_CHECKING:
    from raftkv.client import SyncClient

TIMEOUT_S = 100  # the most that a client accepts
CHANGE_PAUSE_S = 0.01  # It only saves CPU time. No test depends on it.


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    marker = metafunc.definition.get_closest_marker("team")
    if marker is not None and marker.args and "team_prefixes" in metafunc.fixturenames:
        as_team = pytest.param(marker.args, id="as a team", marks=pytest.mark.slow)
        metafunc.parametrize("team_prefixes", [pytest.param((), id=pytest.HIDDEN_PARAM), as_team])


@pytest.fixture
def team_prefixes() -> Sequence[str]:
    """What the test's token permits. It is empty if the test runs without tokens."""
    return ()


@dataclass(frozen=True)
class TeamNode:
    """A node as the team sees it."""

    url: str
    client: SyncClient


@contextmanager
def node_for_team(prefixes: Sequence[str], settings: dict[str, Any]) -> Iterator[TeamNode]:
    """Yields an empty node. Meanwhile, RAFTKV_TOKEN holds the team's token."""
    from raftkv.access.secret import new_token
    from raftkv.client import SyncClient
    from raftkv.embedded import Node

    admin = new_token().text
    grants = [(role, prefix) for prefix in prefixes for role in ("read", "write")]
    settings = {"auth": "tokens", "bootstrap_token": admin, **settings}
    with (
        TemporaryDirectory(prefix="raftkv-") as directory,
        Node(data_dir=directory, client_options={"timeout_s": TIMEOUT_S}, **settings) as node,
        pytest.MonkeyPatch.context() as patch,
    ):
        node.client.set_role("team", grants)
        token = node.client.create_token("service", ["team"])["token"]
        patch.setenv("RAFTKV_TOKEN", token)
        with (
            SyncClient(node.url, token=token, timeout_s=TIMEOUT_S) as client,
            _changing_role(node.url, admin, grants),
        ):
            yield TeamNode(node.url, client)


@contextmanager
def _changing_role(url: str, admin: str, grants: list[tuple[str, str]]) -> Iterator[None]:
    """This does without the Python client, which many tests patch."""
    is_over = Event()
    headers = {"Authorization": f"Bearer {admin}", "Content-Type": "application/json"}

    def change() -> None:
        with closing(HTTPConnection(url.removeprefix("http://"), timeout=HANG_S)) as connection:
            for more in itertools.cycle([[("read", "shared/")], []]):
                body = {"grants": [{"role": role, "prefix": prefix} for role, prefix in grants + more]}
                connection.request("PUT", "/v1/roles/team?timeout=60", json.dumps(body), headers)
                response = connection.getresponse()
                text = response.read()
                assert response.status == 200, text
                if is_over.wait(CHANGE_PAUSE_S):
                    return

    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(change)
        try:
            yield
        finally:
            is_over.set()
        changing.result()
