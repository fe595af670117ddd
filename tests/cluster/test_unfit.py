"""What makes a real node unfit and can't be simulated."""

from __future__ import annotations

import json
import ssl
from pathlib import Path

import pytest

from cluster.local import LocalCluster, find_base_port
from cluster.local.nodes import get
from tests.certificates import reissue
from tests.cluster.advice import operating
from tests.waiting import wait_until


def test_a_leader_whose_certificate_expires_steps_aside_until_it_is_renewed(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, base_port=find_base_port(), tls=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        old = cluster.wait_leader()
        others = [name for name in cluster.names if name != old]
        reissue(cluster, old, seconds=10)
        wait_until(lambda: cluster.leader() in others)
        cluster.wait_ready(others)
        unfit = {old: ["certificate_expired"]} | {name: [] for name in others}
        wait_until(
            lambda: {peer["name"]: peer["unfit"] for peer in cluster.status(others[0])["peers"]} == unfit
        )
        code, body = get(f"{cluster.api_url(old)}/readyz", tls=unverified())
        assert (code, "has expired" in json.loads(body)["detail"]) == (503, True)
        reissue(cluster, old)
        cluster.wait_ready()
        assert cluster.status(old)["unfit"] == []


def unverified() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


@pytest.mark.soak
@pytest.mark.parametrize(
    ("outdated", "defect"),
    [
        ({"--snapshots": None, "--mirror": None}, "store_unreachable"),
        ({"--mirror": None}, "mirror_unreachable"),
        ({"--snapshots": "other"}, "store_mismatch"),
    ],
    ids=["no store", "no mirror", "another store"],
)
def test_a_leader_with_yesterdays_settings_steps_aside(
    tmp_path: Path, outdated: dict[str, str | None], defect: str
) -> None:
    def flags(stores: dict[str, str | None]) -> tuple[str, ...]:
        return tuple(f"{flag}={(tmp_path / name).as_uri()}" for flag, name in stores.items() if name)

    current: dict[str, str | None] = {"--snapshots": "store", "--mirror": "mirror"}
    with operating(tmp_path, *flags(current), nodes=3) as operator:
        cluster = operator.cluster
        operator.run("backup", "create")
        cluster.flags["n1"] = flags(current | outdated)
        operator.restart("n1")
        wait_until(lambda: [each["reason"] for each in cluster.status("n1")["unfit"]] == [defect])
        operator.run("member", "transfer-leader", "--to", "n1")
        operator.sees_logged("n1", f"stepping_aside node=n1 reasons={defect}")
        wait_until(lambda: cluster.leader() in ("n2", "n3"))
        assert operator.alarms("n1")
        cluster.flags["n1"] = flags(current)
        operator.restart("n1")
        operator.finds_all_well()
