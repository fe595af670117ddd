"""An embedded node: how it starts, stops and fails, and that it leaves its host process unchanged."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.access.secret import new_token
from raftkv.client import BadRequest, Client, ClientError, SyncClient, Unavailable
from raftkv.embedded import ConfigError, Fatal, Node
from raftkv.errors import IdentityRefused, JournalDamaged, JournalLocked
from raftkv.storage.journal import disk
from tests.embedded.addresses import members, single_node
from tests.support.certificates import Certificates
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S, wait_until


def python(program: str, *arguments: object) -> str:
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", program, *map(str, arguments)], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_data_survives_a_restart(tmp_path: Path) -> None:
    node = Node(data_dir=tmp_path / "data")
    with node:
        assert node.ready.done()
        node.client.put("hello", "world")
    with node:
        assert node.client.get("hello").value == b"world"
        assert [member["client_url"] for member in node.client.cluster()["members"]] == [node.url]
    assert (tmp_path / "data").stat().st_mode & 0o077 == 0


async def test_a_blocked_application_loop_does_not_block_the_node(tmp_path: Path) -> None:
    async with Node(data_dir=tmp_path) as node:
        assert isinstance(node.client, Client)
        with SyncClient(node.url) as blocking:
            blocking.put("hello", "world")
        assert (await node.client.get("hello")).value == b"world"


def test_three_nodes_in_one_process_survive_the_loss_of_their_leader(tmp_path: Path) -> None:
    with ExitStack() as stack:
        blocks = {member["name"]: (member, stack.enter_context(ExitStack())) for member in members(3)}
        nodes = {
            name: block.enter_context(Node(data_dir=tmp_path / name, **settings))
            for name, (settings, block) in blocks.items()
        }
        for node in nodes.values():
            node.ready.result(HANG_S)
            node.client.incr("count")
        leader = wait_until(lambda: nodes["n1"].client.status()["leader"])
        blocks[leader][1].close()
        del nodes[leader]
        assert [node.client.incr("count", timeout_s=100).value for node in nodes.values()] == [4, 5]


@pytest.mark.slow
def test_an_embedded_member_joins_standalone_ones_and_learns_of_its_removal(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, base_port=find_base_port(3)) as cluster:
        cluster.start("n1")
        cluster.start("n2")
        node = Node(
            name="n3",
            data_dir=cluster.node_dir("n3"),
            api=f"127.0.0.1:{cluster.api_port('n3')}",
            raft=cluster.raft_address("n3"),
            member=[
                f"{member}={cluster.raft_address(member)},{cluster.api_url(member)}"
                for member in cluster.names
            ],
            secret_file=cluster.secret_path,
        )
        with SyncClient(cluster.api_url("n1"), timeout_s=100) as standalone, ExitStack() as block:
            block.enter_context(node).ready.result(HANG_S)
            node.client.put("from", "embedded", timeout_s=100)
            assert standalone.get("from").value == b"embedded"
            wait_until(lambda: standalone.status()["protocol_level"] > 1)
            standalone.remove_member("n3")
            assert isinstance(node.stopped.exception(HANG_S), IdentityRefused)
            with pytest.raises(IdentityRefused, match="n3 was removed"):
                block.close()


def test_ready_fails_if_the_node_stops_without_a_quorum(tmp_path: Path) -> None:
    with Node(data_dir=tmp_path, **members(3)[0]) as node:
        assert not node.ready.done()
    with pytest.raises(RuntimeError, match="before it was ready"):
        node.ready.result()


# --- settings ----------------------------------------------------------------------------------------------


def test_settings_come_from_arguments_then_the_environment_then_the_file(tmp_path: Path) -> None:
    file = tmp_path / "raftkv.toml"
    file.write_text("key_bytes_max = 100\nexports_max = 1\nheaders_max = 10\n")
    environment = {"RAFTKV_EXPORTS_MAX": "2", "RAFTKV_HEADERS_MAX": "20"}
    arguments = {"data_dir": tmp_path / "data", "headers_max": 30, "archive_interval": 0.5, **single_node()}
    with Node(config=file, environment=environment, **arguments) as node:
        limits = {limit["name"]: limit["value"] for limit in node.client.limits()["limits"]}
    assert (limits["key_bytes_max"], limits["exports_max"], limits["headers_max"]) == (100, 2, 30)


def test_process_environment_variables_are_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_AUTH", "nonsense")
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "127.0.0.1:1")
    with Node(data_dir=tmp_path) as node:
        assert node.client.put("hello", "world").created


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"datadir": "x"}, "no setting datadir; did you mean data_dir"),
        ({"data_dir": None}, "--data-dir is not set"),
        ({"heartbeat_ms": "often"}, "--heartbeat-ms must be .* not 'often'"),
        ({"api": "nonsense"}, "--api must be .* not 'nonsense'"),
        ({"secret": b"bytes"}, "secret must be a str"),
        ({"name": "n1", "member": "n1=127.0.0.1:1,http://127.0.0.1:2"}, "--secret-file is not set"),
    ],
)
def test_an_invalid_setting_is_named_in_the_error(settings: dict, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message), Node(**{"data_dir": tmp_path, **settings}):
        pass


def test_the_client_of_a_secured_node_has_credentials(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    cert, key = certificates.node("n1")
    tls = {"tls_cert": cert, "tls_key": key, "tls_ca": certificates.ca}
    with Node(data_dir=tmp_path / "data", auth="tokens", bootstrap_token=new_token()[1], **tls) as node:
        assert node.url.startswith("https://")
        assert node.client.put("hello", "world").created


def test_each_node_has_its_own_audit_file_at_any_log_level(tmp_path: Path, caplog) -> None:
    caplog.set_level(logging.CRITICAL, "raftkv")

    def audited(name: str) -> Node:
        secured = {"auth": "tokens", "bootstrap_token": new_token()[1]}
        return Node(data_dir=tmp_path / name, audit_file=tmp_path / f"{name}.log", **secured)

    with audited("a") as node, audited("b"), SyncClient(node.url) as anonymous, pytest.raises(BadRequest):
        anonymous.get("hello")
    events = {
        name: [line.split()[3] for line in (tmp_path / f"{name}.log").read_text().splitlines()]
        for name in "ab"
    }
    assert events == {"a": ["admin_action", "denied"], "b": ["admin_action"]}


# --- failures ----------------------------------------------------------------------------------------------


def open_file_count() -> int:
    return len(os.listdir("/dev/fd"))


@pytest.mark.slow
def test_a_failed_start_releases_everything(tmp_path: Path) -> None:
    with Node(data_dir=tmp_path) as node:
        node.client.put("hello", "world")
    before = open_file_count(), threading.active_count()
    with Node(data_dir=tmp_path), pytest.raises(JournalLocked), Node(data_dir=tmp_path):
        pass
    for setting in ("api", "raft"):
        with socket.create_server(("127.0.0.1", 0)) as occupied:
            address = {setting: f"127.0.0.1:{occupied.getsockname()[1]}"}
            with pytest.raises(ConfigError, match="already in use"), Node(data_dir=tmp_path, **address):
                pass
    segment = min((tmp_path / "journal").iterdir())
    intact = segment.read_bytes()
    segment.write_bytes(intact.replace(b"n1", b"xx", 1))
    with pytest.raises(JournalDamaged), Node(data_dir=tmp_path):
        pass
    segment.write_bytes(intact)
    with Node(data_dir=tmp_path) as node:
        assert node.client.get("hello").value == b"world"
    assert open_file_count() <= before[0]
    assert threading.active_count() <= before[1]


def test_a_start_that_fails_late_releases_the_journal(tmp_path: Path) -> None:
    for name in "ab":
        with Node(data_dir=tmp_path / name):
            pass
    (tmp_path / "b" / "identity.json").replace(tmp_path / "a" / "identity.json")
    for _ in range(2):
        with pytest.raises(Fatal, match="come from different nodes"), Node(data_dir=tmp_path / "a"):
            pass


def fail_disk_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(disk.os, "pwrite", fail)


def test_a_failed_node_stops_serving_and_raises_at_the_end(tmp_path: Path, monkeypatch) -> None:
    with ExitStack() as block:
        node = block.enter_context(Node(data_dir=tmp_path))
        node.client.put("hello", "world")
        fail_disk_writes(monkeypatch)
        while not node.stopped.done():
            with pytest.raises(ClientError):
                node.client.put("hello", "lost", timeout_s=0.5)
        with pytest.raises(Unavailable):
            node.client.get("hello", stale=True, timeout_s=0.1)
        with pytest.raises(Fatal, match="Input/output error"):
            block.close()
    monkeypatch.undo()
    with node:
        assert node.client.get("hello").value == b"world"


async def test_a_failed_node_interrupts_an_asynchronous_block(tmp_path: Path, monkeypatch) -> None:
    async def application() -> None:
        async with Node(data_dir=tmp_path) as node:
            fail_disk_writes(monkeypatch)
            await node.client.put("hello", "lost", timeout_s=100)

    with pytest.raises(Fatal, match="Input/output error"):
        await application()
    assert asyncio.current_task().cancelling() == 0


@pytest.mark.parametrize("when", ["starting", "running"])
async def test_cancellation_stops_the_node(tmp_path: Path, when: str) -> None:
    node, running = Node(data_dir=tmp_path), asyncio.Event()

    async def application() -> None:
        async with node:
            running.set()
            await asyncio.Future()

    task = asyncio.create_task(application())
    await (running.wait() if when == "running" else asyncio.sleep(0))
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert node.stopped.result(0) is None


# --- The host process --------------------------------------------------------------------------------------

HOST_PROGRAM = """
import asyncio, gc, logging, os, resource, signal, sys, threading

def state():
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    umask = os.umask(0o022)
    with open("/proc/self/status") as status:  # also handlers that C code has installed; 33 is glibc's own
        caught = [int(line.split()[1], 16) & ~(1 << 32) for line in status if line.startswith("SigCgt")]
    return {
        "signals": (caught, [signal.getsignal(number) for number in signal.valid_signals()]),
        "logging": {
            logger.name: (logger.level, logger.handlers[:], logger.filters[:])
            for logger in loggers
            if isinstance(logger, logging.Logger) and (logger.level or logger.filters or logger.handlers)
        },
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), gc.callbacks[:]),
        "limits": resource.getrlimit(resource.RLIMIT_NOFILE),
        "interpreter": (sys.getswitchinterval(), sys.excepthook, threading.excepthook),
        "policy": "uvloop" in repr(asyncio.events._event_loop_policy),
        "process": (umask, os.getcwd(), dict(os.environ)),
    }

resource.setrlimit(resource.RLIMIT_NOFILE, (512, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
os.umask(0o022)
before = state()
from raftkv.embedded import Node
with Node(data_dir=sys.argv[1], audit_file=sys.argv[1] + ".log") as node:
    node.client.put("hello", "world", timeout_s=100)
    during = state()
assert "raftkv.server.main" not in sys.modules  # which tunes the allocator
for other in (during, state()):
    for name in before:
        assert other[name] == before[name], (name, before[name], other[name])
"""


@pytest.mark.needs("linux")
@pytest.mark.slow
def test_no_process_wide_state_changes(tmp_path: Path) -> None:
    assert python(HOST_PROGRAM, tmp_path / "data") == ""


@pytest.mark.slow
def test_a_program_can_exit_without_leaving_the_block(tmp_path: Path) -> None:
    python(
        "import sys; from raftkv.embedded import Node; "
        "Node(data_dir=sys.argv[1]).__enter__().client.put('hello', 'world')",
        tmp_path,
    )
    with Node(data_dir=tmp_path) as node:
        assert node.client.get("hello").value == b"world"


@pytest.mark.slow
def test_the_pytest_plugin_loads_nothing_until_a_test_uses_it(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["raftkv.testing"]')
    (tmp_path / "test_user.py").write_text("""
import sys, pytest

def test_without_a_node():
    assert {name for name in sys.modules if name.startswith("raftkv")} == {"raftkv", "raftkv.testing"}

@pytest.mark.parametrize("raftkv_settings", [{}, {"name": "other"}])
def test_with_a_fresh_node(raftkv_node, raftkv_settings):
    assert raftkv_node.client.put("hello", "world").created
    assert raftkv_node.client.status()["name"] == raftkv_settings.get("name", "n1")
""")
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error"],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert "3 passed" in result.stdout, result.stdout + result.stderr


@pytest.mark.parametrize("as_type", [str, Path, str.encode])
@pytest.mark.parametrize(
    ("setting", "secret"),
    [
        ("secret_file", "correct horse battery staple"),
        ("secret_file", "c2VjcmV0/c2VjcmV0+c2VjcmV0="),
        ("audit_key_file", "correct horse battery staple"),
        ("backup_key_file", "ab" * 32),
        ("bootstrap_token_file", "rkv_0123456789abcdef_" + "ab" * 32),
    ],
)
def test_a_secret_in_place_of_its_file_is_not_printed(
    tmp_path: Path, setting: str, secret: str, as_type: Callable[[str], object]
) -> None:
    with pytest.raises(ConfigError) as raised, Node(data_dir=tmp_path, **{setting: as_type(secret)}):
        pass
    assert secret[-16:] not in "".join(traceback.format_exception(raised.value))


def test_a_missing_secret_file_is_named(tmp_path: Path) -> None:
    with (
        pytest.raises(ConfigError, match="mistyped"),
        Node(data_dir=tmp_path, secret_file=tmp_path / "mistyped"),
    ):
        pass
