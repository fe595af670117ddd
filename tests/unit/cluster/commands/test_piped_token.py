"""A token file may be a pipe, as in `RAFTKV_TOKEN_FILE=<(pass raftkv)`."""

import os
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from cluster.commands.connection import client_settings, security_options
from raftkv.client import SyncClient
from tests.unit.cluster.commands.running import node
from tests.unit.fake_node import Reply


@pytest.fixture(autouse=True)
def piped_token(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    reader, writer = os.pipe()
    os.write(writer, b"secret\n")
    os.close(writer)
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", f"/dev/fd/{reader}")
    yield
    os.close(reader)


def test_a_client_sends_the_token(monkeypatch: pytest.MonkeyPatch) -> None:
    with node(Reply(200, b"{}")) as fake:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", fake.url)
        with SyncClient() as client:
            client.leader_of("db")
    assert "Bearer secret" in fake.requests[0].headers.values()


@pytest.mark.parametrize(("variable", "warnings"), [("", 0), ("secret", 0), ("another", 1)])
def test_every_client_of_a_command_gets_the_token(variable: str, warnings: int) -> None:
    @click.command()
    @security_options
    def command() -> None:
        assert [client_settings(), client_settings()] == [{"token": "secret"}] * 2

    result = CliRunner().invoke(command, env={"RAFTKV_TOKEN": variable})
    assert (result.exit_code, result.stderr.count("RAFTKV_TOKEN is ignored")) == (0, warnings)
