"""A node with the authentication settings of the Compose file. It needs no Docker."""

import re
from pathlib import Path

import pytest
import yaml

from raftkv.access.secret import new_token
from raftkv.client import BadRequest, SyncClient
from raftkv.config.load import load
from raftkv.embedded import Node
from tests.embedded.addresses import single_node

COMPOSE_FILE = Path(__file__).parents[2] / "docker-compose.cluster.yml"


def environment_in_container(shell):
    """Returns the variables that decide on authentication, as Compose derives them from the shell's."""
    templates = yaml.safe_load(COMPOSE_FILE.read_text())["x-environment"]
    return {
        name: re.sub(r"\$\{(\w+):-(\w*)\}", lambda found: shell.get(found[1]) or found[2], templates[name])
        for name in ("RAFTKV_AUTH", "RAFTKV_BOOTSTRAP_TOKEN")
    }


def test_the_default_may_listen_on_every_address_of_the_container(tmp_path):
    flags = {"name": "n1", "data_dir": str(tmp_path), "member": ["n1=n1:8401,http://n1:8400"]}
    variables = {"RAFTKV_API": "0.0.0.0:8400", "RAFTKV_SECRET": "s" * 32, **environment_in_container({})}
    assert load(flags, variables).auth != "tokens"


@pytest.mark.parametrize("auth", ["tokens", ""])
def test_a_protected_cluster_opens_only_by_name(tmp_path, auth):
    settings = single_node()

    def is_open(**shell):
        environment = environment_in_container(shell)
        with (
            Node(data_dir=tmp_path, environment=environment, **settings) as node,
            SyncClient(node.url) as client,
        ):
            try:
                client.put("hello", "world")
            except BadRequest as error:
                if "requires a token" not in str(error):
                    raise
                return False
            return True

    assert is_open()
    assert not is_open(RAFTKV_AUTH=auth, RAFTKV_BOOTSTRAP_TOKEN=new_token().text)
    assert not is_open()
    assert is_open(RAFTKV_AUTH="off")
