"""`raftkv init --rotate-secret` makes the old secret worthless, and never separates two members."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

from cluster.deployment import rotation
from cluster.deployment.directory import ClusterDirectory
from cluster.deployment.plan import DeploymentPlan
from cluster.deployment.rotation import Rotation, RotationStopped
from raftkv.client.responses import ClientError, Problem

PLAN = DeploymentPlan({name: f"{name}.example" for name in ("n1", "n2", "n3")}, 8400)


class Hosts:
    """Stands in for the hosts, and for the client that asks for their status."""

    def __init__(self, path: Path) -> None:
        self.directory = ClusterDirectory(path)
        self.directory.create(PLAN, None)
        self.old = self.directory.secret_file.read_text().strip()
        self.accepted = {name: [self.old] for name in PLAN.hosts}
        self.installs_left = 100
        self.down = ""
        self.link = {"old_secret": False, "reachable": True}

    def rotate(self) -> None:
        Rotation(self.directory, PLAN, self, self.install).run()

    def install(self, names: list[str]) -> None:
        for name in names:
            if not self.installs_left:
                raise InterruptedError
            self.installs_left -= 1
            self.accepted[name] = (self.directory.path / name / "secret").read_text().split()
            assert set.intersection(*map(set, self.accepted.values())), "the members share no secret"

    def status(self, url: str) -> dict:
        [name] = (member.name for member in PLAN.members if member.client_url == url)
        if name == self.down:
            raise ClientError(Problem(0, "unreachable", "", "not_applied", True))
        peers = [{"name": peer, **self.link} for peer in self.accepted]
        return {"cluster_secrets": len(self.accepted[name]), "peers": peers}


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Hosts:
    monkeypatch.setattr(rotation, "SETTLE_SECONDS_MAX", -1)
    return Hosts(tmp_path / "prod")


@pytest.mark.parametrize("interrupted_after", [None, *range(6)])
def test_no_host_accepts_the_old_secret_after_a_rotation(hosts: Hosts, interrupted_after: int | None) -> None:
    if interrupted_after is not None:
        hosts.installs_left = interrupted_after
        with suppress(InterruptedError):
            hosts.rotate()
    hosts.installs_left = 6 - (interrupted_after or 0)  # A repeated run continues, and does not start over.
    hosts.rotate()
    [new] = hosts.directory.secret_file.read_text().split()
    assert new != hosts.old
    assert hosts.accepted == {name: [new] for name in PLAN.hosts}


@pytest.mark.parametrize("link", [{"old_secret": True}, {"reachable": False}])
def test_the_old_secret_stays_until_every_connection_uses_the_new_one(hosts: Hosts, link: dict) -> None:
    hosts.link |= link
    with pytest.raises(RotationStopped, match="no connection"):
        hosts.rotate()
    assert all(accepted[1:] == [hosts.old] for accepted in hosts.accepted.values())


def test_the_old_secret_stays_until_every_host_has_loaded_the_new_one(hosts: Hosts) -> None:
    with pytest.raises(RotationStopped, match="not loaded on n3"):
        Rotation(hosts.directory, PLAN, hosts, lambda names: hosts.install(names[:2])).run()
    assert all(hosts.old in accepted for accepted in hosts.accepted.values())


def test_no_rotation_begins_that_would_leave_a_member_behind(hosts: Hosts) -> None:
    hosts.down = "n2"
    with pytest.raises(RotationStopped, match="n2 does not respond"):
        hosts.rotate()
    hosts.down, hosts.accepted["n4"] = "", [hosts.old]
    with pytest.raises(RotationStopped, match="no folder for n4"):
        hosts.rotate()
    assert hosts.directory.secret_file.read_text().split() == [hosts.old]
