"""A node that replays its log doesn't serve the state from before the cluster's tokens."""

import json
import sys
import urllib.error
import urllib.request
from base64 import b64encode
from contextlib import ExitStack

import pytest

from raftkv.embedded import Node
from raftkv.raft import applier
from tests.embedded.addresses import members
from tests.support.waiting import HANG_S, wait_until

pytestmark = pytest.mark.interpreted


class SlowReplay:
    """Keeps one member from applying the entries after `last_index`."""

    def __init__(self, monkeypatch):
        self.name, self.last_index = "", sys.maxsize
        apply = applier.Applier.apply

        def apply_or_pause(own, index, term, payload):
            if own._core.name == self.name and index > self.last_index:
                raise applier._ApplyPaused
            apply(own, index, term, payload)

        monkeypatch.setattr(applier.Applier, "apply", apply_or_pause)


def status_of(node, path, body=None, method=None):
    request = urllib.request.Request(node.url + path, body, method=method)
    try:
        with urllib.request.urlopen(request, timeout=HANG_S) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def stale_reads(node):
    """Returns the statuses of the anonymous reads that need no leader."""
    etcd_range = json.dumps({"key": b64encode(b"secret").decode(), "serializable": True}).encode()
    paths = ("/v1/kv/secret?", "/v1/kv?prefix=s&", "/v1/watch?prefix=s&initial=true&")
    return {
        *(status_of(node, f"{path}consistency=stale") for path in paths),
        status_of(node, "/v3/kv/range", etcd_range),
    }


@pytest.mark.parametrize("has_token", [True, False])
@pytest.mark.parametrize("how", ["joins", "restarts without a leader"])
def test_stale_reads_wait_for_what_was_committed_before_the_start(tmp_path, monkeypatch, how, has_token):
    replay, (first, second) = SlowReplay(monkeypatch), members(2)
    first |= {"data_dir": tmp_path / "n1", "member": first["member"][:1]}
    second |= {"data_dir": tmp_path / "n2", "join": True}
    with ExitStack() as stack:
        client = stack.enter_context(Node(**first, auth="off")).client
        client.put("secret", "value")
        replay.last_index = client.status()["applied_index"]
        if has_token:
            client.create_token("reader", [("read", "")])
        client.add_member("n2", peer=second["raft"], client_url=f"http://{second['api']}")
        if how == "restarts without a leader":
            with Node(**second, auth="off") as node:
                node.ready.result(HANG_S)
                for _ in range(2):  # Each write records that the one before it is committed.
                    node.client.put("later", "value")
            stack.close()
        replay.name = "n2"
        node = stack.enter_context(Node(**second))
        try:
            wait_until(lambda: node.client.status()["applied_index"] == replay.last_index)
            assert stale_reads(node) == {503}
        finally:
            replay.name = ""
        wait_until(lambda: 503 not in stale_reads(node))
        assert stale_reads(node) == ({400, 401} if has_token else {200})  # 400 is what etcd responds.


@pytest.mark.parametrize("has_token", [True, False])
def test_a_joining_node_gives_no_access_to_backups_before_it_knows_the_tokens(
    tmp_path, monkeypatch, has_token
):
    replay, (first, second) = SlowReplay(monkeypatch), members(2)
    store = {"snapshots": (tmp_path / "store").as_uri()}
    first |= {"data_dir": tmp_path / "n1", "member": first["member"][:1], **store}
    second |= {"data_dir": tmp_path / "n2", "join": True, **store}
    with ExitStack() as stack:
        client = stack.enter_context(Node(**first, auth="off")).client
        path = f"/v1/snapshots/{client.create_snapshot()['id']}"
        client.put("secret", "value")
        replay.name, replay.last_index = "n2", client.status()["applied_index"]
        if has_token:
            client.create_token("reader", [("read", "")])
        client.add_member("n2", peer=second["raft"], client_url=f"http://{second['api']}")
        node = stack.enter_context(Node(**second))
        try:
            wait_until(lambda: node.client.status()["applied_index"] == replay.last_index)
            assert status_of(node, f"{path}/manifest") == status_of(node, f"{path}/chunks/0") == 503
            assert status_of(node, path, method="DELETE") == 503
        finally:
            replay.name = ""
        wait_until(lambda: status_of(node, f"{path}/chunks/0") != 503)
        assert status_of(node, f"{path}/chunks/0") == (401 if has_token else 200)


def test_a_restart_without_a_leader_remembers_a_token_that_was_the_last_write(tmp_path):
    first, second = (each | {"data_dir": tmp_path / each["name"]} for each in members(2))
    with Node(**first, auth="off") as one, Node(**second, auth="off") as other:
        other.ready.result(HANG_S)
        one.client.put("secret", "value")
        one.client.create_token("reader", [("read", "")])
        assert other.client.get("secret").value == b"value"  # So it has applied the token.
    with Node(**second) as node:
        wait_until(lambda: 503 not in stale_reads(node))
        assert stale_reads(node) == {400, 401}
