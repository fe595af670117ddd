"""The commands for tokens, quotas and usage surprise no administrator of a deployed cluster."""

import json
from collections.abc import Iterator
from datetime import timedelta
from functools import partial

import pytest

from cluster.commands.access import token as token_commands
from cluster.commands.diagnosis import doctor
from raftkv.client import Append, ClientError, Increment
from tests.deployed.cluster import DeployedCluster, deployed


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DeployedCluster]:
    with deployed(tmp_path_factory.mktemp("administration"), nodes=1) as cluster:
        yield cluster


def create(cluster, name, *grants, by=None, **options):
    with cluster.client(token=by["token"] if by else cluster.token) as client:
        return client.create_token(name, grants, **options)


def test_a_lead_leaves_without_an_outage(cluster, monkeypatch):
    alice, bob = (create(cluster, name, ("admin", "a/")) for name in ("alice", "bob"))
    deputy = create(cluster, "deputy", ("admin", "a/"), by=alice)
    checkout = create(cluster, "checkout", ("read", "a/"), ("write", "a/"), by=deputy)
    questions = []
    monkeypatch.setattr(token_commands, "confirm", lambda question, yes: questions.append(question))
    with cluster.client(token=checkout["token"]) as service:
        changes = service.watch("a/k", after=service.put("a/k", "1").revision - 1)
        assert next(changes).item.value == b"1"
        assert "tokens 1" in cluster.run("token", "hand-over", "alice", "bob").stdout
        assert f"{bob['id']} (bob)" in cluster.run("token", "list", "--creators").stdout
        assert cluster.run("token", "list").stdout.splitlines()[0].endswith("\tfor")
        assert (
            json.loads(cluster.run("token", "revoke", "--yes", "alice", "-o", "json").stdout)["dependents"]
            == []
        )
        service.put("a/k", "2")
        assert next(changes).item.value == b"2"

        revoked = cluster.run("token", "revoke", "--yes", "bob")
        for name in ("deputy", "checkout"):
            assert [name in text for text in (*questions, revoked.stderr)] == [False, True, True]
        with pytest.raises(ClientError, match="unauthenticated"):
            service.get("a/k")


def test_a_handover_neither_shrinks_a_token_nor_saves_it_from_its_creator(cluster):
    lead, peer = (create(cluster, name, ("admin", "b/")) for name in ("lead", "peer"))
    create(cluster, "junior", ("admin", "b/"), by=lead)
    create(cluster, "narrow", ("admin", "b/x"))
    create(cluster, "brief", ("admin", "b/"), expires_in_s=3600)
    create(cluster, "reader", ("read", "b/"))
    for heir, cause in {
        "narrow": "does not administer",
        "brief": "expires before",
        "reader": "not an administrator",
        "junior": "itself be revoked",
        "lead": "itself be revoked",
        "nobody": "no token",
    }.items():
        assert cause in cluster.run("token", "hand-over", "lead", heir).stderr
    for caller, heir in ((lead, "peer"), (create(cluster, "stranger", ("admin", "c/")), "stranger")):
        with cluster.client(token=caller["token"]) as client, pytest.raises(ClientError, match="forbidden"):
            client.hand_over_tokens(lead["id"], heir)
    with cluster.client(token=peer["token"]) as client:
        assert client.hand_over_tokens("lead", "peer")["count"] == 1
    with cluster.client() as admin:
        admin.hand_over_tokens("peer", admin.own_token()["id"])
        assert [each["ends_with"] for each in admin.tokens() if each["name"] == "junior"] == [None]


def test_a_name_stands_for_an_id_only_if_it_is_unique(cluster):
    first, second = (create(cluster, "twin", ("read", prefix)) for prefix in ("d/", "e/"))
    impostor = create(cluster, second["id"], ("read", "e/"))
    assert first["id"] in cluster.run("token", "revoke", "--yes", "twin").stderr
    with cluster.client() as admin:
        with pytest.raises(ClientError, match="several tokens"):
            admin.revoke_token("twin")
        with cluster.client(token=create(cluster, "d", ("admin", "d/"))["token"]) as lead:
            lead.revoke_token("twin")  # It sees only its own.
        admin.set_token_quota("twin", leases_max=1)
        assert second["id"] in cluster.run("quota", "list").stdout
        admin.delete_token_quota("twin")
        cluster.run("token", "revoke", "--yes", second["id"])
        ids = {each["id"] for each in admin.tokens()}
    assert [each["id"] in ids for each in (first, second, impostor)] == [False, False, True]


def test_a_quota_keeps_its_other_limits_and_says_when_it_is_full(cluster, monkeypatch):
    monkeypatch.setattr(doctor, "SAMPLE_SECONDS", 0.01)

    def set_quota(*words):
        said = cluster.run("quota", "set", "q/", *words).stderr
        listed = json.loads(cluster.run("quota", "list", "-o", "json").stdout)["prefixes"]
        (quota,) = (each for each in listed if each["prefix"] == "q/")
        return quota["bytes_max"], quota["keys_max"], said

    for key in ("q/1", "q/2"):
        cluster.run("kv", "put", key, "v")
    assert set_quota("--bytes", "1GB", "--keys", 2) == (10**9, 2, "")
    assert "q/ uses 2 of its 2 keys" in cluster.run("doctor").stdout
    assert set_quota("--bytes", "1.5GiB", "--keep-others") == (3 << 29, 2, "")
    for text in ("1.5", "-1", "1XB", "9" * 18 + "TB"):
        assert "not a size" in set_quota("--bytes", text)[2]
    bytes_max, _, said = set_quota("--keys", 1)
    assert (bytes_max, "2 keys are in use" in said) == (3 << 29, True)
    assert set_quota("--keys", 9, "--replace") == (None, 9, "")
    assert "q/ uses" not in cluster.run("doctor").stdout


def test_a_team_sees_its_own_keys_locks_and_idempotency_keys(cluster):
    team = cluster.add_team("shop", "shop/", "shop/in/", "web/")
    cluster.run("kv", "put", "other/k", "v")
    once = ("--idempotency-key", "order/17", "--idempotency-ttl", "1d")
    for _ in range(2):
        assert cluster.run("kv", "incr", "shop/in/n", "--ttl", "1h", *once, team=team).stdout == "1\n"
    with cluster.client(team) as client, client.lock("web/deploy", value="anna", ttl_s=600):
        assert client.get_item("shop/in/n").lease
        assert cluster.run("locks", team=team).stdout.splitlines()[1].startswith("web/deploy\tanna\t")
        shown = cluster.run("usage", "--interval", "0.1", team=team).stdout
    assert "(your keys)\t2\t" in shown
    assert "other/" not in shown
    assert f"idempotency keys\tmemory\n{team.token_id}\tshop\t1\t" in shown


def test_every_write_of_the_client_takes_a_lifetime(cluster):
    with cluster.client(cluster.add_team("r")) as client:
        calls = [
            (client.put, "r/k", "1"),
            (client.put, "r/streamed", bytes(1_100_000)),
            (client.put_json, "r/k", 1),
            (client.append, "r/k", "1"),
            (client.incr, "r/k"),
            (partial(client.touch, no_ttl=True), "r/k"),
            (client.delete, "r/k"),
            (client.delete_prefix, "r/"),
            (client.txn, (), [Increment("r/n", ttl_s=600), Append("r/log", "a", timedelta(hours=1))]),
        ]
        line = {"op": "incr", "key": "r/n", "idempotency_key": "line", "idempotency_ttl": "1h"}
        for is_retry in (False, True):
            for number, (method, *arguments) in enumerate(calls):
                once = {"idempotency_key": f"k{number}", "idempotency_ttl_s": timedelta(days=7)}
                assert method(*arguments, **once).replayed is is_retry
            client.batch([line], lambda _: None)
        assert [(item.value, bool(item.lease)) for item in client.list("r/")] == [(b"a", True), (b"2", True)]
        assert client.client_usage()["clients"][0]["idempotency_keys"] == len(calls) + 1
        with pytest.raises(ValueError, match="needs an idempotency_key"):
            client.incr("r/n", idempotency_ttl_s=60)


def test_a_repeated_command_deletes_a_large_prefix_once(cluster):
    count = cluster.settings["delete_keys_max"] + 1
    with cluster.client() as client:
        client.batch(({"key": f"many/{number}", "value": ""} for number in range(count)), lambda _: None)
        for key in ("many/a", "many/b"):
            done = cluster.run("kv", "del", "--prefix", "many/", "--yes", "--idempotency-key", "cleanup")
            assert f"deleted {count}" in done.stdout
            client.put(key, "")
        assert len(list(client.list("many/"))) == 2


def test_a_successor_with_a_role_previews_a_handover_that_restores_nothing(cluster):
    with cluster.client() as admin:
        admin.set_role("chief", [("admin", "shop/"), ("admin", "pay/")])
        old, new = create(cluster, "outgoing", "chief", rate=500), create(cluster, "incoming", "chief")
        till = create(cluster, "till", ("admin", "shop/"), ("read", "pay/"), by=old)
        admin.set_role("chief", [("admin", "shop/")])
        said = cluster.run("token", "hand-over", "outgoing", admin.own_token()["id"], "--dry-run").stderr
        for effect in ("no longer be revoked", "will not regain read", "from 500 to none"):
            assert effect in said
        with cluster.client(token=new["token"]) as successor:
            assert successor.hand_over_tokens("outgoing", "incoming")["count"] == 1
        admin.set_role("chief", [("admin", "shop/"), ("admin", "pay/")])
    cluster.kill("n1")
    cluster.start("n1")
    cluster.wait_ready()
    with cluster.client(token=till["token"]) as service:
        assert service.own_token()["grants"] == [{"role": "admin", "prefix": "shop/"}]
