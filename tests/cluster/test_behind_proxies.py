"""Every method of the client, and every command that talks to a node, works behind nginx and HAProxy.

Both proxies have their default settings. nginx is the harder one: it passes on a request only when its body
is complete, limits that to 1 MiB, and speaks HTTP/1.0 to the node. The node announces the proxy's address as
its own, so commands that ask each member can't bypass it.
"""

from __future__ import annotations

import inspect
import json
import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from cluster.cli import cli
from cluster.local import find_base_port
from raftkv.client import ClientError, Get, Put, SyncClient
from raftkv.embedded import Node
from tests.support.needs import find_program
from tests.support.waiting import HANG_S, wait_until

NGINX = """
daemon off; master_process off; pid {folder}/pid; events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy; fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
    server {{ listen {front}; location / {{ proxy_pass http://{back}; }} }}
}}
"""
HAPROXY = """
global
    maxconn 100
listen raftkv
    bind {front}
    mode http
    timeout connect 1m
    timeout client 1m
    timeout server 1m
    server n1 {back}
"""
PROXIES = {"nginx": (NGINX, "-e", "stderr", "-c"), "haproxy": (HAPROXY, "-db", "-f")}

# More lines than a batch has in flight, and more bytes than nginx takes in one request.
ROWS = {f"rows/{number:03}": "x" * 5000 for number in range(600)}


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.needs(name)) for name in PROXIES])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The address of a proxy in front of an empty node."""
    port = find_base_port(2)
    front, back, raft = (f"127.0.0.1:{port + offset}" for offset in (10, 0, 1))
    template, *options = PROXIES[request.param]
    (config := tmp_path / "proxy.conf").write_text(template.format(folder=tmp_path, front=front, back=back))
    node = Node(
        name="n1",
        data_dir=tmp_path / "n1",
        member=[f"n1={raft},http://{front}"],
        api=back,
        raft=raft,
        secret="s" * 64,
        auth="off",
        snapshots=(tmp_path / "store").as_uri(),
    )
    with node, subprocess.Popen([find_program(request.param), *options, config]) as proxy:
        try:
            node.ready.result(HANG_S)
            wait_until(lambda: is_listening(port + 10))
            yield f"http://{front}"
        finally:
            proxy.terminate()


def is_listening(port: int) -> bool:
    with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


class Recorder:
    """A client that remembers which of its methods were used."""

    def __init__(self, client: SyncClient) -> None:
        self._client = client
        self.used: set[str] = set()

    def __getattr__(self, name: str) -> object:
        self.used.add(name)
        return getattr(self._client, name)


def refusal(method, *args: object, **kwargs: object) -> str:
    """Returns the code with which the node itself refuses what a cluster of one can't do."""
    with pytest.raises(ClientError) as raised:
        method(*args, **kwargs)
    assert raised.value.problem.request_id
    return raised.value.problem.code


def use_keys(client: SyncClient) -> None:
    awkward = "a//../b c?%2F"  # A proxy would normalize it in a path.
    client.put(awkward, value := bytes(1 << 20))
    assert client.get(awkward).value == value
    with client.open(awkward) as file:
        assert file.read() == value
    assert client.delete(awkward).deleted == 1
    client.put_json("json", [1])
    assert (client.get_json("json"), client.get_item("json").version) == ([1], 1)
    assert (client.append("log", "ab").length, client.incr("count").value) == (2, 1)
    assert len(list(client.history("count"))) == 1
    assert client.txn(success=[Put("a", "1"), Get("a")]).responses[1]["value"] == b"1"

    results = []
    client.batch(({"op": "put", "key": key, "value": row} for key, row in ROWS.items()), results.append)
    assert [result.error for result in results] == [None] * len(ROWS)
    assert (
        [item.key for item in client.list("rows/")]
        == [item.key for item in client.export("rows/")]
        == [*ROWS]
    )
    assert len(list(client.export_lines("rows/"))) == len(ROWS) + 1
    assert [*client.get_many(ROWS)] == [*ROWS]
    assert client.copy("rows/000", "copied").keys == client.move("copied", "moved").keys == 1
    assert client.delete_prefix("rows/").deleted == len(ROWS)


def use_coordination(client: SyncClient) -> None:
    before = client.revision()
    assert not client.changed("news", after=before, timeout_s=0.01)
    with client.register("services/a", "here", ttl_s=600):
        assert client.get("services/a").value == b"here"
    with client.mirror("news/") as mirror:
        changes = client.watch(prefix="news/", after=before)
        for text in (b"first", b"second"):
            written = client.put("news/today", text)
            mirror.wait(written.revision)
            assert next(changes).value == mirror.current["today"] == text
    assert client.changed("news", after=before, timeout_s=60)

    lease = client.grant_lease(60)
    client.touch("news/today", lease=lease)
    client.keep_lease(lease)
    assert (len(client.leases()), client.lease(lease)["keys"]) == (1, ["news/today"])
    assert client.end_lease(lease) == 1
    with client.lock("shop/1") as lock, client.election("db", "me"):
        assert (client.lock_holder("shop/1")["token"], client.leader_of("db")) == (lock.token, "me")
        assert [each["name"] for each in client.locks("shop/")] == ["shop/1"]
    client.queue("mail").put("a letter")
    with client.queue("mail").take() as job:
        assert job.value == b"a letter"


def use_administration(client: SyncClient, url: str) -> None:
    client.check_ready(url, timeout_s=60)
    assert client.status()["name"] == client.cluster()["leader"] == "n1"
    assert client.limits()["limits"]
    assert "raftkv_" in client.metrics()
    assert client.values_in_store()["mode"] == "off"
    assert client.set_values_in_store(False)["mode"]
    assert client.add_member("n2", peer="127.0.0.1:1", client_url="http://127.0.0.1:2", dry_run=True)[
        "dry_run"
    ]
    assert refusal(client.promote_member, "n2") == refusal(client.remove_member, "n2") == "no_such_member"
    assert refusal(client.demote_member, "n2") == "no_such_member"
    assert refusal(client.replace_member, "n2", by="n3") == "no_such_member"
    assert refusal(client.transfer_leadership, "n2") == "no_such_member"

    client.set_role("reader", [("read", "a")])
    token = client.create_token("ci", [("write", "builds/")])
    assert [each["name"] for each in (*client.roles(), *client.tokens())] == ["reader", "ci"]
    assert b"reader" in client.token_table()
    assert client.own_token()["grants"]
    assert refusal(client.hand_over_tokens, "ci", "nobody") == "token_not_found"
    assert client.set_token_quota(token["id"], leases_max=1) <= client.set_prefix_quota("builds/", keys_max=1)
    assert client.quotas()["prefixes"][0]["keys_max"] == 1
    assert client.delete_token_quota(token["id"]) <= client.delete_prefix_quota("builds/")
    assert client.usage()["keys"] > 0
    assert client.client_usage()["clients"]
    assert client.revoke_token(token["id"]) < client.delete_role("reader")

    first = client.create_snapshot()["id"]
    assert client.verify_snapshot(first)["verified"]
    assert client.snapshot(first)["id"] == first
    assert client.snapshot_manifest(first)
    assert client.snapshot_chunk(first, 0)
    client.put("later", "")
    assert client.create_snapshot()["id"] != first
    client.delete_snapshot(first)
    assert first not in [each["id"] for each in client.snapshots()]
    assert client.start_snapshot()["state"]


def test_every_method_of_the_client(url: str) -> None:
    with SyncClient(url, timeout_s=100) as real:
        client = Recorder(real)
        use_keys(client)
        use_coordination(client)
        use_administration(client, url)
    methods = {name for name, member in vars(SyncClient).items() if inspect.isfunction(member)}
    assert {name for name in methods if name[0] != "_"} - client.used == {"close"}


def commands_with_endpoints(group: click.Group, path: str = "") -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from commands_with_endpoints(command, f"{path}{name} ")
        elif not command.hidden and any("--endpoints" in option.opts for option in command.params):
            yield path + name


def test_every_command(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def invoke(line: str, stdin: str | None = None) -> Result:
        lines.append(line + " ")
        return CliRunner().invoke(cli, ["--endpoints", url, *shlex.split(line)], input=stdin)

    def run(line: str, *, stdin: str | None = None, code: int = 0) -> str:
        result = invoke(line, stdin)
        assert result.exit_code == code, (line, result.output)
        return result.output

    def wait_for_report(line: str, words: str) -> None:
        """These commands give a node two seconds, and fail while it has an alarm, as for a slow sync."""
        wait_until(lambda: (result := invoke(line)).exit_code == 0 and words in result.output, line)

    def run_json(line: str) -> dict:
        result = invoke(f"{line} -o json")
        assert result.exit_code == 0, (line, result.output)
        return json.loads(result.stdout)

    lines: list[str] = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("VISUAL", "sed -i s/b/c/")

    run(
        "kv import -",
        stdin="".join(json.dumps({"key": key, "value": row}) + "\n" for key, row in ROWS.items()),
    )
    assert f"{len(ROWS)} exported" in run("kv export --prefix rows/")
    snapshot = run_json("snapshot create --wait")["id"]
    # These ask a node only where its store is. Some then refuse, as `rekey` does without a key.
    for line in (
        "changes rows/000",
        "diff --from revision:601",
        "export rows/000",
        "pin latest",
        "unpin latest",
        "drill --id missing",
        "rekey",
        "remove-cluster 0123456789 --yes",
    ):
        assert f"sends its backups to file://{tmp_path}/store" in invoke(f"backup {line}").output, line
    run("kv del --prefix rows/ --yes")
    run(f"backup revert --prefix rows/ --from file://{tmp_path}/store --id {snapshot} --yes")
    assert len(run("kv list rows/ --keys-only").splitlines()) >= len(ROWS)
    assert "rows/" in run("kv tree")
    for line in ("kv put k a", "kv cas k b --expected a", "kv edit k", "kv append k d", "kv diff k cd"):
        run(line)
    run("kv txn -", stdin='{"success": [{"put": {"key": "n", "value": "1"}}]}')
    run("kv incr n")
    assert (run("kv get k"), run_json("watch n --initial --count 1")["value"]) == ("cd", "2")
    copied = run_json("kv cp k copied")["revision"]
    run("kv mv copied moved")
    run(f"kv revert copied --to-revision {copied} --yes")
    assert (run("kv get copied"), run("kv ttl moved")) == ("cd", "none\n")

    lease = run("lease grant 60").split()[-1]
    run(f"kv touch k --lease {lease}")
    assert lease in run("lease list")
    run(f"lease end {lease} --yes")
    run(f"lease keep {lease}", code=3)
    run("lock jobs -- true")
    run("locks")
    run("elect db me -- true")
    run("queue put mail 'a letter'")
    run("queue work mail --attempts 1 --count 1 -- false")
    assert "dead" in run("queue list mail")
    assert run_json("queue stats mail")["dead"] == 1
    run("queue retry mail --all")
    run("queue delete mail 1 --yes")

    run("role set reader --read a")
    token = run_json("token create ci --role reader")["id"]
    assert token in run("token list")
    assert "reader" in run("role list")
    run("token hand-over ci nobody", code=3)
    run(f"token revoke {token} --yes")
    run("role delete reader --yes")
    run("quota set builds/ --keys 1")
    assert "builds/" in run("quota list")
    run("quota delete builds/")
    wait_for_report("usage", "requests/s")
    assert "cd" in run("kv history k")

    for line in ("status", "top --once", "doctor", "member list", "cluster health"):
        wait_for_report(line, "n1")
    run("member add n2 --peer 127.0.0.1:1 --client-url http://127.0.0.1:2 --dry-run")
    for line in ("member promote n2", "member remove n2 --yes", "member replace n2 --yes"):
        assert "n2" in run(line, code=3)
    run("member demote n2 --dry-run", code=3)
    run("member transfer-leader --to n2", code=3)
    with SyncClient(url) as client:
        peer = client.cluster()["members"][0]["peer"]
    run(f"member reconcile --member n1={peer},{url} --yes")

    for line in ("backup create", "backup status", "backup verify latest", "backup download latest copy"):
        run(line)
    for line in ("snapshot list", "snapshot inspect latest", "snapshot prune --keep 1 --yes"):
        run(line)
    for line in ("cluster values", "debug bundle", "context add proxied"):
        run(line)
    untested = [
        name
        for name in commands_with_endpoints(cli)
        if not any(each.startswith(name + " ") for each in lines)
    ]
    assert untested == []
