"""Sample files for `kv import`, and checks of what it has stored."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.embedded import Node
from tests.cluster.commands import run_text

POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0a' * 32}\nsize 7\n"
CONFLICT = "<<<<<<< ours\n1\n||||||| base\n0\n=======\n2\n>>>>>>> theirs\n"

SETTINGS = {"db/host": "db", "db/port": "5432", "mode": "fast"}


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    limits = {"transaction_operations_max": 8, "value_bytes_max": 4096}
    store = tmp_path_factory.mktemp("store").as_uri()
    with Node(
        data_dir=tmp_path_factory.mktemp("node"), snapshots=store, values_in_store=True, **limits
    ) as node:
        yield node


@pytest.fixture
def client(shared_node, monkeypatch, tmp_path):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", shared_node.url)
    monkeypatch.chdir(tmp_path)
    shared_node.client.delete_prefix("", all=True)
    store(shared_node.client, SETTINGS)
    return shared_node.client


def store(client, settings: dict[str, str]) -> None:
    client.batch([{"key": f"app/{key}", "value": value} for key, value in settings.items()], lambda _: None)


def values(client) -> dict[str, str]:
    return {item.key.removeprefix("app/"): item.value.decode() for item in client.list("app/")}


def export(format: str, name: str = "in") -> Path:
    options = ["--format", format, "--file", name]
    assert run_text("kv", "export", "--prefix=app/", "--strip-prefix", *options).returncode == 0
    return Path(name)


def load(*options: str):
    return run_text("kv", "import", "in", *with_prefix(options), *["--yes"] * ("--prune" in options))


def with_prefix(options) -> list[str]:
    is_given = any(option.startswith("--prefix") for option in options)
    return [*options] if is_given else ["--prefix=app/", *options]


def assert_rejected(client, cause: str, *options: str) -> None:
    before, done = client.revision(), load(*options)
    assert (done.returncode in (1, 2), client.revision()) == (True, before)
    assert cause in done.stderr


def assert_in_sync(*options: str) -> None:
    done = load("--prune", "--dry-run", "--exit-code", *options)
    assert done.returncode == 0, done.stderr
