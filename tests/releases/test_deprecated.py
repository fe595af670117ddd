"""Names that an earlier release had keep their meaning and warn. Unknown variables warn too."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from random import Random

import aiohttp
import pytest
from click.testing import CliRunner

from cluster.cli import cli
from raftkv.backup.expiry.retention import Newest, Window, prunable
from raftkv.backup.layout.catalogue import Catalogue
from raftkv.backup.layout.uploads import Upload
from raftkv.client import Client, Problem
from raftkv.client.retry import Accept, Attempts
from raftkv.config.limits import Limits
from raftkv.config.load import load
from raftkv.config.variables import unknown_variable_warnings
from raftkv.server.wiring import node_settings
from raftkv.snapshot.codec import snapshot_id
from tests.contract.conftest import start_node
from tests.releases.history import RELEASES
from tests.releases.test_surface import recorded_surface
from tests.unit.config.test_config import FLAGS, MEMBERS, SECRET, configured

# --- settings --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("environment", "keep", "advice"),
    [
        ({"RAFTKV_SNAPSHOTS_KEPT": "3"}, Newest(3), "Use --backup-window"),
        ({"RAFTKV_SNAPSHOTS_AGE_SECONDS_MAX": "60"}, Newest(10, 60), "Use --backup-window"),
        ({"RAFTKV_SNAPSHOTS_KEPT": "3", "RAFTKV_BACKUP_WINDOW": "7d"}, Window(7 * 86_400), "It is ignored"),
        ({"RAFTKV_REJOIN": "true"}, Window(7 * 86_400), "always rejoins"),
        ({"RAFTKV_WORKERS": "4"}, Window(7 * 86_400), "a node is one process"),
    ],
)
def test_a_deprecated_variable_works_and_warns(
    environment: dict[str, str], keep: object, advice: str
) -> None:
    config = configured(**environment)
    (warning,) = config.warnings
    assert f"({next(iter(environment))}) is deprecated" in warning
    assert advice in warning
    assert node_settings(config).archive.keep == keep


def test_the_toml_file_takes_deprecated_settings(tmp_path: Path) -> None:
    (tmp_path / "raftkv.toml").write_text(
        "rejoin = true\nsnapshots_kept = 4\nsnapshots_age_seconds_max = 5\n"
    )
    config = load(FLAGS, {"RAFTKV_SECRET": SECRET}, config_file=tmp_path / "raftkv.toml")
    assert node_settings(config).archive.keep == Newest(4, 5)
    assert len(config.warnings) == 3


def test_deprecated_flags_work_but_are_not_in_the_help(tmp_path: Path) -> None:
    node = ["serve", "--check", "--name", "n1", "--data-dir", str(tmp_path), "--member", MEMBERS[0]]
    old = ["--rejoin", "--snapshots-kept=3", "--snapshots-age-seconds-max=60"]
    result = CliRunner().invoke(cli, [*node, *old], env={"RAFTKV_SECRET": SECRET})
    assert result.stderr.count("is deprecated") == 3
    help_text = CliRunner().invoke(cli, ["serve", "--help"]).stdout
    assert not [flag for flag in old if flag.partition("=")[0] in help_text]


@pytest.mark.parametrize(
    ("keep", "removed"),
    [(Newest(3), [1]), (Newest(3, 25), [1, 2]), (Newest(1, 25), [1, 2, 3]), (Newest(9, 1), [1, 2, 3])],
)
def test_snapshots_are_pruned_by_count_and_age_except_the_newest(keep: Newest, removed: list[int]) -> None:
    def upload(index: int) -> Upload:
        name = snapshot_id(index=index, term=1, revision=index, time_ms=0, cluster="c")
        common = {"term": 1, "publisher": "n1", "chunks": 0, "manifest_sha256": "", "state": "whole"}
        return Upload(name=name, snapshot=name, time_ms=index * 10_000, **common)

    catalogue = Catalogue(cluster="c").with_uploads(*map(upload, (1, 2, 3, 4)))
    pruned, _ = prunable(catalogue, keep, now_log_ms=0, now_ms=50_000)
    assert [record.upload.index for record in pruned] == removed


# --- unknown variables -----------------------------------------------------------------------------------


def test_an_unknown_variable_warns_with_the_nearest_name() -> None:
    config = configured(RAFTKV_BACKUP_WINDWO="a-secret", RAFTKV_XYZZY="1")
    assert config.warnings == (
        "unknown environment variable RAFTKV_BACKUP_WINDWO is ignored; did you mean RAFTKV_BACKUP_WINDOW?",
        "unknown environment variable RAFTKV_XYZZY is ignored",
    )
    result = CliRunner().invoke(cli, ["context", "list"], env={"RAFTKV_ENDPOINT": "a"})
    assert (result.exit_code, "did you mean RAFTKV_ENDPOINTS?" in result.stderr) == (0, True)


def test_no_variable_of_a_release_or_of_kubernetes_warns() -> None:
    released = [name for release in RELEASES for name in recorded_surface(release)["variables"]]
    services = [
        "RAFTKV_SERVICE_HOST",
        "RAFTKV_PORT",
        "RAFTKV_PORT_8400_TCP_ADDR",
        "RAFTKV_OPS_SERVICE_PORT_API",
    ]
    assert unknown_variable_warnings([*released, *services, "RAFTKV_COMPOSE", "HOME"]) == []


# --- the client ------------------------------------------------------------------------------------------


def test_problem_takes_positional_arguments_in_the_order_of_either_release() -> None:
    common = (503, "no_leader", "", "not_applied", True)
    assert Problem(*common, "id", {"a": 1}) == Problem(*common, request_id="id", fields={"a": 1})
    settled = Problem(*common, settled=True, request_id="id", fields={"a": 1})
    assert Problem(*common, True, "id", {"a": 1}) == settled
    assert Problem(*common, True, request_id="id", fields={"a": 1}) == settled


async def test_the_first_clients_routing_methods_still_work() -> None:
    first, second = "http://n1:8400", "http://n2:8400"
    async with Client([first, second]) as client:
        with pytest.deprecated_call():
            client.led_by(second)
        with pytest.deprecated_call():
            assert (client.route(to_leader=True), client.route(to_leader=False)) == (second, first)
        with pytest.deprecated_call():
            client.forget(first)
        assert client.node == second


@pytest.mark.filterwarnings("ignore:Client.* is deprecated")
async def test_the_first_clients_low_level_requests_still_work() -> None:
    node = await start_node(Limits())
    url = f"http://127.0.0.1:{node.api.port}"
    try:
        async with Client(url, token="secret") as client:
            assert client.session().headers["Authorization"] == "Bearer secret"
        async with Client(url) as client:
            async with client.numbered(asyncio.get_running_loop().time() + 60) as number:
                key = client.key_of(number)
                async with client.session().put(
                    f"{url}/v1/kv/a", data=b"1", headers={"Idempotency-Key": key}
                ) as put:
                    assert (put.status, key) == (201, f"{client.client_id}/{number}")
            attempts = Attempts(write=False, keyed=False, random=Random(1))
            response, step = await client.open_stream(attempts, "GET", "/v1/export", {}, None, origin=url)
            async with response:
                assert (step, json.loads(await response.content.readline())["key"]) == (Accept(), "a")
    finally:
        await node.close()


@pytest.mark.filterwarnings("ignore:Client.* is deprecated")
async def test_the_session_raises_aiohttps_own_error_and_does_not_resend() -> None:
    async def respond_once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    requests: list[bytes] = []
    async with await asyncio.start_server(respond_once, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with Client(url) as client:
            await client.session().delete(url)
            with pytest.raises(aiohttp.ServerDisconnectedError):
                await client.session().delete(url)
    assert len(requests) == 2
