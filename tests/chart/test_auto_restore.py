"""With `config.auto_restore`, the probes let a restore take any time, and a rejected token is explained."""

import os
import shutil
import subprocess

import pytest

from raftkv.access.bootstrap import REMEDY, TOKENS_ARE_RESTORED
from raftkv.access.secret import new_token
from raftkv.client import ClientError, SyncClient
from raftkv.embedded import Node
from tests.chart.rendering import container, objects, one, render
from tests.documentation.walk import PATH
from tests.embedded.addresses import single_node

STORE = {"snapshots": {"url": "file:///store"}}
RESTORES = {"config": {"auto_restore": True}}
GENERATED, OWN = {"enabled": True}, {"enabled": True, "existingSecret": "own"}


@pytest.mark.parametrize(
    ("values", "path"),
    [
        (STORE | RESTORES, "/livez"),
        (STORE, "/livez"),
        ({"extraEnv": [{"name": "RAFTKV_SNAPSHOTS", "value": "s3://backups/prod"}]}, "/livez"),
        ({}, "/startupz"),
    ],
)
def test_the_startup_probe_lets_empty_pods_wait_beside_a_backup(values, path: str) -> None:
    node = container(one(objects(values), "StatefulSet")["spec"]["template"])
    assert ("--auto-restore" in node["args"]) == ("config" in values)
    assert node["startupProbe"]["httpGet"]["path"] == path
    assert node["readinessProbe"]["httpGet"]["path"] == "/readyz"


@pytest.mark.parametrize(
    ("values", "named"),
    [
        (RESTORES | {"auth": GENERATED, "tls": GENERATED}, ["auth", "tls"]),
        (RESTORES | {"auth": GENERATED, "tls": OWN}, ["auth"]),
        (RESTORES | {"auth": OWN, "tls": GENERATED}, ["tls"]),
        (RESTORES | {"auth": OWN, "tls": OWN}, []),
        (RESTORES, ["auth"]),
        (RESTORES | {"auth": {"enabled": False}}, []),
        ({"auth": GENERATED}, []),
        ({"auth": GENERATED, "extraEnv": [{"name": "RAFTKV_AUTO_RESTORE", "value": "true"}]}, ["auth"]),
        ({"auth": GENERATED, "extraEnv": [{"name": "RAFTKV_AUTO_RESTORE", "value": "false"}]}, []),
    ],
)
def test_the_notes_name_the_generated_secrets_that_a_restore_needs(values, named):
    notes = render(STORE | values)["raftkv/templates/NOTES.txt"]
    assert [name for name in ("auth", "tls") if f"{name}.existingSecret" in notes] == named
    assert ("Recover from a lost namespace" in notes) == bool(named)


@pytest.mark.slow
def test_the_node_and_helm_test_explain_a_token_that_is_newer_than_the_restored_cluster(tmp_path, caplog):
    old, new, data = new_token().text, new_token().text, tmp_path / "data"
    settings = {
        "data_dir": data,
        "snapshots": f"file://{tmp_path}/store",
        "auth": "tokens",
        "auto_restore": True,
    }
    settings |= single_node()
    command = container(one(objects({"auth": GENERATED}), "Pod"), "test")["command"]

    def helm_test(node, token):
        variables = {"PATH": PATH, "HOSTNAME": "test", "RAFTKV_ENDPOINTS": node.url, "RAFTKV_TOKEN": token}
        return subprocess.run(
            command, env=os.environ | variables, capture_output=True, text=True, check=False
        )

    with Node(bootstrap_token=old, **settings) as node:
        node.ready.result()
        node.client.put("kept", "1")
        node.client.create_snapshot()
        with SyncClient(node.url, token=new) as client, pytest.raises(ClientError) as rejected:
            client.get("kept")
        assert "restored" not in str(rejected.value)
    assert "bootstrap_token_ignored" not in caplog.text

    shutil.rmtree(data)
    with Node(bootstrap_token=new, **settings) as node:
        node.ready.result()
        assert f"{TOKENS_ARE_RESTORED}. {REMEDY}" in caplog.text
        result = helm_test(node, new)
        assert result.returncode == 1
        assert TOKENS_ARE_RESTORED in result.stdout
        assert "Secret kv-raftkv-admin-token. Apply the saved Secrets" in result.stdout
        assert helm_test(node, old).returncode == 0
