"""A token in the environment is never overridden silently, by a command or by the Python client."""

import json
import os
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from cluster.commands.connection import client_settings, security_options
from raftkv.client import Client


@click.command()
@security_options
def show_token() -> None:
    client_settings()
    click.echo(client_settings().get("token"))


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    Path("admin").write_text("admin-secret\n")
    Path("raftkv").mkdir()
    endpoints = {"RAFTKV_ENDPOINTS": "unused.invalid:1"}
    contexts = {"full": {**endpoints, "RAFTKV_TOKEN_FILE": "admin"}, "bare": endpoints}
    Path("raftkv/contexts.json").write_text(json.dumps({"by_name": contexts}))


@pytest.mark.parametrize(
    ("variables", "used", "ignored"),
    [
        ("TOKEN=reader-secret TOKEN_FILE=admin", "admin", ["RAFTKV_TOKEN"]),
        ("TOKEN=reader-secret CONTEXT=full", "admin", ["RAFTKV_TOKEN"]),
        ("TOKEN=reader-secret CONTEXT=bare", "", ["RAFTKV_TOKEN"]),
        ("TOKEN_FILE=reader CONTEXT=full", "admin", ["RAFTKV_TOKEN_FILE"]),
        ("TOKEN=reader-secret", "reader-secret", []),
        ("TOKEN=admin-secret TOKEN_FILE=admin", "admin", []),
        ("TOKEN_FILE=./admin CONTEXT=full", "admin", []),
        ("TOKEN= CONTEXT=full", "admin", []),
    ],
)
async def test_an_ignored_token_causes_one_warning(monkeypatch, caplog, variables, used, ignored) -> None:
    for assignment in variables.split():
        monkeypatch.setenv(*f"RAFTKV_{assignment}".split("="))
    result = CliRunner().invoke(show_token)
    await Client().close()
    assert result.stdout.strip() == used
    assert [message.split()[0] for message in caplog.messages] == ignored
    assert result.stderr.splitlines() == [f"raftkv: warning: {message}" for message in caplog.messages]
    assert "secret" not in result.stderr


def test_the_option_overrides_its_own_variable_silently() -> None:
    result = CliRunner().invoke(show_token, ["--token-file", "admin"], env={"RAFTKV_TOKEN_FILE": "reader"})
    assert result.output == "admin\n"
