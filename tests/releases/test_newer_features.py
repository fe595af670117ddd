"""Today's client says which release a feature needs, when the nodes of an earlier one refuse it."""

from __future__ import annotations

from pathlib import Path

import pytest
from packaging.version import Version

from cluster.local import LocalCluster, find_base_port
from raftkv.client import Append, BadRequest, Client, Increment, SyncClient
from tests.contract.concurrent_program import Program
from tests.releases.history import RELEASES, Release, checkout, older_in_soak

pytestmark = pytest.mark.needs("git history")


def line(client: SyncClient, **operation: object) -> None:
    results = []
    client.batch([operation], results.append)
    raise results[0].error


FEATURES = {
    "0.2.0": [lambda client: client.values_in_store()],
    "0.5.0": [
        lambda client: next(client.list(glob="*")),
        lambda client: next(client.watch(glob="*")),
        lambda client: next(client.list(descending=True)),
        lambda client: list(client.history("text")),
        lambda client: client.usage(),
        lambda client: client.set_prefix_quota("a/", keys_max=1),
    ],
    "0.6.0": [
        lambda client: client.put("a", "", idempotency_key="a", idempotency_ttl_s=600),
        lambda client: client.incr("a", ttl_s=60),
        lambda client: client.append("a", "", ttl_s=60),
        lambda client: client.txn(success=[Increment("a", ttl_s=60)]),
        lambda client: client.txn(failure=[Append("a", "", ttl_s=60)]),
        lambda client: line(client, op="incr", key="a", ttl=60),
        lambda client: line(client, op="append", key="a", value="", ttl=60),
        lambda client: line(client, op="put", key="a", value="", idempotency_key="a", idempotency_ttl=600),
        lambda client: next(client.locks()),
        lambda client: client.hand_over_tokens("alice", "bob"),
        lambda client: client.demote_member("n1"),
        lambda client: client.replace_member("n1", by="n2"),
    ],
}
MISTAKES = [
    lambda client: client.incr("text"),
    lambda client: client.put("a", "", ttl_s=-1),
    lambda client: client.txn(success=[{"delete": {"key": "a", "ttl": 60}}]),
    lambda client: line(client, op="delete", key="a", ttl=60),
]


def refusal(call, client: SyncClient) -> str:
    with pytest.raises(BadRequest) as raised:
        call(client)
    return str(raised.value)


@pytest.mark.parametrize("release", older_in_soak(RELEASES[1:]), ids=str)
def test_only_a_missing_feature_names_a_release(release: Release, tmp_path: Path) -> None:
    build = {"PYTHONPATH": str(checkout(release).root), "PYTHONSAFEPATH": "1"}
    with LocalCluster(tmp_path, nodes=1, base_port=find_base_port(1), env=build) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        with SyncClient(cluster.api_urls(), timeout_s=100) as client:
            client.put("text", "no number", ttl_s=600)
            unexplained = [
                message
                for needed, calls in FEATURES.items()
                if Version(release.version) < Version(needed)
                for call in calls
                if f"needs raftkv {needed} or later" not in (message := refusal(call, client))
            ]
            assert not unexplained, "\n".join(unexplained)
            for call in MISTAKES:
                assert "needs raftkv" not in refusal(call, client)


async def test_concurrent_calls_work_on_nodes_without_pipelining(tmp_path: Path) -> None:
    (release,) = (each for each in RELEASES if each.version == "0.6.0")
    build = {"PYTHONPATH": str(checkout(release).root), "PYTHONSAFEPATH": "1"}
    with LocalCluster(tmp_path, nodes=1, base_port=find_base_port(1), env=build, auth=True) as cluster:
        cluster.start_all()
        cluster.wait_ready()
        urls, transcripts = cluster.api_urls(), []
        async with Client(urls, token=cluster.token, timeout_s=100) as admin:
            await admin.set_prefix_quota("app/full/", keys_max=0)
            token = (await admin.create_token("app", [("read", "app/"), ("write", "app/")]))["token"]
            for pipelining in (False, True):
                async with Client(urls, token=token, timeout_s=100, pipelining=pipelining) as client:
                    transcripts.append(await Program(0, steps=15).run(client))
            assert transcripts[0] == transcripts[1]
            assert 'route="unmatched",status="404"' not in await admin.metrics()
            async with admin.lock("/odd", ttl_s=600) as lock:
                assert len(await admin.get_many([f"/odd/{lock.lease}", "missing"])) == 1
