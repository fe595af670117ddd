"""Builds the image, starts the compose file, injects faults and reads the data back.

All tests share one daemon (`tests/support/docker.py`). Their objects are deleted with it, or by name if the
daemon is the machine's own. Sizes and times are printed in every run.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import secrets
import subprocess
import sys
import time
import tomllib
import urllib.error
import urllib.request
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from cluster.local import find_base_port
from raftkv.access.secret import new_token
from raftkv.client import SyncClient
from scripts.image_build import python
from tests.campaigns.traffic import PatientTraffic
from tests.cluster.compose import (
    NAMES,
    Compose,
    compose_commands,
    docker,
    inspect,
    status_of,
    wait_for,
    wait_healthy,
)
from tests.documentation.walk import Walk, section
from tests.support.docker import ROOT, Docker
from tests.support.needs import find_program
from tests.support.waiting import HANG_S

__all__ = ["docker"]

SIZE_BYTES_MAX = 190_000_000
LOAD_CLIENTS = 6
CEPH_STORE = "rados://raftkv/cluster"
K6_SCRIPTS = re.findall(r"(?m)^\| `([a-z]+)` ", (ROOT / "docs/performance/load-testing.md").read_text())

pytestmark = pytest.mark.soak  # Building the image compiles raftkv a second time.


_figures: list[str] = []


def record_figure(text: str) -> None:
    """Records a measurement, which the `figures` fixture prints even if the test passes."""
    _figures.append(text)


@pytest.fixture(scope="module", autouse=True)
def figures(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    capture = request.config.pluginmanager.getplugin("capturemanager")
    with capture.global_and_fixture_disabled():
        # stderr, since pytest-xdist drops what its processes print to stdout.
        print("", *(f"container: {text}" for text in _figures), sep="\n", file=sys.stderr, flush=True)


# --- the images ------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def image(docker: Docker) -> str:
    began = time.monotonic()
    name = docker.build_image()
    record_figure(f"image built in {time.monotonic() - began:.1f} s")
    return name


def test_image_is_small_and_labeled(docker: Docker, image: str) -> None:
    details = inspect(docker, image)
    record_figure(f"image of {details['Size'] / 1e6:.0f} MB")
    assert details["Size"] < SIZE_BYTES_MAX
    assert details["Config"]["User"] == "10001:10001"
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    labels = details["Config"]["Labels"]
    assert labels["org.opencontainers.image.version"] == version
    assert labels["org.opencontainers.image.created"]
    assert docker.run("run", "--rm", image, "--version").strip() == f"raftkv, version {version}"
    assert "build: compiled" in docker.run(
        "run", "--rm", "--entrypoint=sh", image, "-c", "raftkv --version 2>&1"
    )


LISTED = """\
import json, os, stat
for folder, _, names in os.walk("/"):
    if folder.startswith(("/proc", "/sys", "/dev")):
        continue
    for name in names:
        path = os.path.join(folder, name)
        print(json.dumps([path, bool(os.lstat(path).st_mode & (stat.S_ISUID | stat.S_ISGID))]))
"""


def test_image_contains_only_what_nodes_and_operators_need(docker: Docker, image: str) -> None:
    output = docker.run("run", "--rm", "--user=0", "--entrypoint=python3", image, "-c", LISTED)
    files: dict[str, bool] = dict(json.loads(line) for line in output.splitlines())
    assert [path for path, borrows_rights in files.items() if borrows_rights] == []
    programs = {Path(path).name for path in files if Path(path).parent.name in ("bin", "sbin")}
    assert programs.isdisjoint(
        {"apt", "dpkg", "perl", "mount", "su", "passwd", "pip", "pip3", "gcc", "strip"}
    )
    assert programs >= {"raftkv", "python3", "tini", "sh", "ls", "cat", "grep", "df"}
    assert [path for path in files if "build-ca" in path or path.startswith("/src/")] == []


IMPORTED = """\
import importlib.util, pathlib, sys
import cluster.cli, rados, raftkv.server.node
sources = [getattr(module, "__file__", None) or "" for module in list(sys.modules.values())]
for source in sources:
    if source.endswith(".py"):
        cached = pathlib.Path(importlib.util.cache_from_source(source))
        print(source, cached.exists() and cached.read_bytes().startswith(importlib.util.MAGIC_NUMBER))
"""


def test_modules_are_compiled_for_the_python_of_the_image(docker: Docker, image: str) -> None:
    """Python silently ignores the bytecode of another version, and then compiles at every start."""
    output = docker.run("run", "--rm", "--entrypoint=python3", image, "-c", IMPORTED)
    compiled = dict(line.split() for line in output.splitlines())
    assert any(source.endswith("/raftkv/server/node.py") for source in compiled)
    assert [source for source, is_compiled in compiled.items() if is_compiled != "True"] == []


def test_python_packages_do_not_record_their_removed_scripts(docker: Docker, image: str) -> None:
    """The hashes of those scripts would make the image depend on the directory in which it was built."""
    records = docker.run(
        "run", "--rm", "--entrypoint=sh", image, "-c", f"cat /{python.site_of('3.*')}/*/RECORD"
    )
    assert "pysyncobj/syncobj.py," in records
    assert re.findall(r"^bin/.*", records, re.MULTILINE) == []


def test_sbom_lists_debian_and_python_packages(docker: Docker, image: str) -> None:
    text = docker.run("run", "--rm", "--entrypoint", "cat", image, "/usr/share/sbom/raftkv.cdx.json")
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(text) is None
    document = json.loads(text)
    assert document["metadata"]["component"]["name"] == "raftkv"
    addresses = {
        component["purl"].split("@")[0] for component in document["components"] if "purl" in component
    }
    status = docker.run("run", "--rm", "--entrypoint", "cat", image, "/var/lib/dpkg/status")
    installed = re.findall(r"^Package: (.*)$", status, re.MULTILINE)
    debian = {f"pkg:deb/debian/{name.replace('+', '%2B')}" for name in installed}
    assert debian == {address for address in addresses if address.startswith("pkg:deb/")}
    assert "pkg:deb/debian/librados2" in debian
    release = docker.run("run", "--rm", "--entrypoint", "cat", image, "/etc/debian_version").partition(".")[0]
    assert set(re.findall(r"distro=([\w-]+)", text)) == {f"debian-{release}"}
    assert {"pkg:pypi/pysyncobj", "pkg:pypi/aiohttp", "pkg:pypi/uvloop"} <= addresses
    assert "pkg:pypi/pip" not in addresses, "it lists a build-time dependency"


def test_raftkv_builds_from_the_files_that_the_dockerfile_copies(tmp_path: Path) -> None:
    """Links to other parts of the repository dangle in the build stage. One module stands in for all."""
    build_stage = (ROOT / "cluster/Dockerfile").read_text().partition("FROM scratch")[0]
    copied = " ".join(re.findall(r"^COPY (.+) \S+$", build_stage, re.MULTILINE)).split()
    for source in sorted(copied):  # a directory before its subdirectories
        subprocess.run(["cp", "--archive", "--parents", source, tmp_path], cwd=ROOT, check=True)
    pyproject = tmp_path / "pyproject.toml"
    one_module = 'compiled-modules = ["raftkv/kv/state_hash.py"]'
    pyproject.write_text(re.sub(r"(?ms)^compiled-modules = .*?^]", one_module, pyproject.read_text()))
    program = "from scripts.wheel_build import backend; backend.build_compiled_wheel('dist')"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
    (wheel,) = tmp_path.glob("dist/*.whl")
    assert "cluster/cli.py" in zipfile.ZipFile(wheel).namelist()
    assert list((tmp_path / "raftkv").rglob("*.so")) == []
    assert not (tmp_path / "build").exists(), "a later pure build would reuse it"


# --- one node --------------------------------------------------------------------------------------------


@pytest.fixture
def single_node(docker: Docker, image: str) -> Iterator[tuple[str, str, float]]:
    """Runs one fully locked-down node on the host network. Provides (container, URL, start time)."""
    name = f"raftkv-test-{secrets.token_hex(4)}"
    port = find_base_port(1)
    args = ["--read-only", "--tmpfs=/tmp", "--cap-drop=ALL", "--security-opt=no-new-privileges"]
    settings = {
        "RAFTKV_SECRET": secrets.token_hex(32),
        "RAFTKV_NAME": "n1",
        "RAFTKV_API": f"127.0.0.1:{port}",
        "RAFTKV_RAFT": f"127.0.0.1:{port + 1}",
        "RAFTKV_OPS_LISTEN": f"127.0.0.1:{port + 2}",
        "RAFTKV_MEMBER": f"n1=127.0.0.1:{port + 1},http://127.0.0.1:{port}",
    }
    for variable, value in settings.items():
        args += ["--env", f"{variable}={value}"]
    began = time.monotonic()
    docker.run("run", "--detach", "--name", name, "--network=host", "--health-interval=1s", *args, image)
    yield name, f"http://127.0.0.1:{port}", began
    docker.run("rm", "--force", "--volumes", name)


def test_node_runs_in_a_locked_down_container_and_keeps_its_data(
    docker: Docker, single_node: tuple[str, str, float]
) -> None:
    name, url, began = single_node
    wait_for("ready", lambda: status_of(f"{url}/readyz") == 200)
    record_figure(f"docker run to ready: {time.monotonic() - began:.2f} s")
    with SyncClient(url) as client:
        client.put("hello", b"world")
    assert docker.run("exec", name, "id", "-u").strip() == "10001"
    touch = "touch /usr/x /usr/local/x 2>&1 || touch /tmp/x /var/lib/raftkv/x && echo writable"
    output = docker.run("exec", name, "sh", "-c", touch)
    assert output.count("Read-only file system") == 2
    assert output.rstrip().endswith("writable")
    wait_healthy(docker, name)

    docker.run("stop", "--time=300", name)
    assert inspect(docker, name)["State"]["ExitCode"] == 0

    docker.run("start", name)
    wait_for("ready again", lambda: status_of(f"{url}/readyz") == 200)
    with SyncClient(url) as client:
        assert client.get("hello").value == b"world"


def test_the_image_serves_nobody_until_it_is_told_whom(docker: Docker, image: str) -> None:
    name = f"raftkv-test-{secrets.token_hex(4)}"
    options = (
        "--network=none",
        "--read-only",
        "--tmpfs=/tmp",
        f"--env=RAFTKV_SECRET={secrets.token_hex(32)}",
    )
    serve = (image, "serve", "--name=n1", "--member=n1=127.0.0.1:8401,http://127.0.0.1:8400")
    with pytest.raises(AssertionError, match=r"(?s)RAFTKV_AUTH=tokens.*RAFTKV_AUTH=off"):
        docker.run("run", "--rm", *options, *serve)
    docker.run("run", "--detach", f"--name={name}", "--env=RAFTKV_AUTH=off", *options, *serve)
    try:
        put = ("raftkv", "kv", "put", "hello", "world", "--endpoints=127.0.0.1:8400", "--timeout=1m")
        assert "revision" in docker.run("exec", name, *put)
    finally:
        docker.run("rm", "--force", "--volumes", name)


def test_signal_is_handled_during_startup(docker: Docker, single_node: tuple[str, str, float]) -> None:
    """PID 1 ignores signals that have no handler, and Python takes a moment to install one."""
    name, _, _ = single_node
    docker.run("kill", "--signal=TERM", name)
    wait_for("end", lambda: not inspect(docker, name)["State"]["Running"])
    assert inspect(docker, name)["State"]["ExitCode"] in (0, 128 + 15)


# --- three nodes -----------------------------------------------------------------------------------------


@pytest.mark.needs("compose v2", "curl")
def test_the_manual_works_with_compose_v2(docker: Docker, image: str, tmp_path: Path) -> None:
    (tmp_path / "cli-plugins").symlink_to(ROOT / ".cache/compose/bin")
    for name in ("cluster", "docker-compose.cluster.yml"):
        (tmp_path / name).symlink_to(ROOT / name)
    compose = Compose(docker, [docker.command, "compose"])
    compose.environment["DOCKER_CONFIG"] = str(tmp_path)
    environment = docker.environment | compose.environment
    try:
        with Walk(tmp_path, environment=environment, base_port=compose.ports["n1"]) as walk:
            assert (
                walk.run_page(section("docs/deploy/docker.md", "Run a three-node cluster with Compose")) > 0
            )
    finally:
        compose.run("down", "--volumes")


def test_variables_make_compose_require_tokens(docker: Docker, image: str) -> None:
    compose, token = Compose(docker, compose_commands()), new_token().text
    compose.environment["RAFTKV_BOOTSTRAP_TOKEN"] = token
    try:
        compose.run("up", "--detach", *NAMES)
        compose.wait_ready()
        assert status_of(f"{compose.url('n2')}/v1/kv/hello") == 401
        put = ("n1", "raftkv", "kv", "put", "hello", "world", "--timeout=1m")
        assert "revision" in compose.run("exec", "-T", "-e", f"RAFTKV_TOKEN={token}", *put)
        compose.run("down")
        del compose.environment["RAFTKV_BOOTSTRAP_TOKEN"]
        compose.run("up", "--detach", *NAMES)
        compose.wait_ready()
        assert status_of(f"{compose.url('n2')}/v1/kv/hello") == 401
    finally:
        compose.run("down", "--volumes")


FOLLOW_REDIRECTS = """\
import asyncio, sys, aiohttp
async def main():
    async with aiohttp.ClientSession(headers={"Raftkv-Route": "redirect"}, raise_for_status=True) as session:
        for url in sys.argv[1:]:
            async with session.put(f"{url}/v1/kv/redirected", data=b"1") as response:
                print(len(response.history))
asyncio.run(main())
"""


@pytest.fixture
def backed_up(docker: Docker, image: str, tmp_path: Path) -> Iterator[Compose]:
    """Three nodes under Compose v2, which back up to the volume that they share."""
    (tmp_path / "cli-plugins").symlink_to(ROOT / ".cache/compose/bin")
    compose = Compose(docker, [docker.command, "compose"])
    compose.environment |= {"DOCKER_CONFIG": str(tmp_path), "RAFTKV_SNAPSHOTS": "file:///run/raftkv/store"}
    try:
        compose.run("up", "--detach", *NAMES)
        compose.wait_ready()
        yield compose
    finally:
        compose.run("down", "--volumes")


@pytest.mark.needs("compose v2", "curl")
def test_redirects_can_be_followed_from_the_host_and_from_a_container(backed_up: Compose) -> None:
    def curl(*args: str) -> str:
        return backed_up.docker.shell("curl", "-fsSL", "--retry", "5", "--noproxy", "*", "-o/dev/null", *args)

    put = ("-XPUT", "-d1", "-HRaftkv-Route: redirect", "-w%{num_redirects}")
    assert "1" in [curl(*put, f"{url}/v1/kv/redirected") for url in backed_up.urls()]
    for url in backed_up.urls():
        curl(curl("-XPOST", "-w%header{location}", f"{url}/v1/snapshots"))
    urls = [f"http://{host}:8400" for host in (*NAMES, "127.0.0.1")]
    assert "1" in backed_up.run("exec", "-T", "n1", "python3", "-c", FOLLOW_REDIRECTS, *urls)


@pytest.mark.needs("compose v2")
@pytest.mark.parametrize("lost", [1, 2, 3])
def test_a_recovery_procedure_works_and_can_be_repeated(backed_up: Compose, lost: int) -> None:
    compose, page = backed_up, section("docs/deploy/docker.md", "Recover a Compose cluster")
    block = re.findall(r"(?s)```sh\n(.*?)```", page)[lost - 1]

    def follow(script: str) -> str:
        compose.docker.shell("bash", "-c", script, extra_env=compose.environment)
        compose.wait_ready()
        with SyncClient(compose.urls(), timeout_s=100) as client:
            wait_for("voters", lambda: all(each["role"] != "learner" for each in client.cluster()["members"]))
            assert client.get("order").value == b"paid"
            return str(client.status()["cluster_id"])

    with SyncClient(compose.url("n1"), timeout_s=100) as client:
        client.put("order", b"paid")
        client.create_snapshot()
    compose.run("rm", "--stop", "--force", *NAMES[-lost:])
    compose.docker.run("volume", "rm", *(f"{compose.project}_{name}" for name in NAMES[-lost:]))
    assert follow(f"set -e\n{block}") == follow(f"{block}true")


@pytest.fixture(scope="module")
def compose(docker: Docker, image: str) -> Iterator[Compose]:
    for tries_left in (2, 1, 0):
        compose = Compose(docker, compose_commands())
        try:
            began = time.monotonic()
            try:
                compose.run("up", "--detach", *NAMES)
            except AssertionError as error:
                if tries_left and "address already in use" in str(error):
                    continue  # another test took a port that was free when it was chosen
                raise
            compose.wait_ready()
            record_figure(f"compose up to three nodes ready: {time.monotonic() - began:.2f} s")
            yield compose
            return
        finally:
            compose.run("down", "--volumes", "--timeout", "20")


def test_three_nodes_are_healthy_and_share_a_generated_secret(compose: Compose) -> None:
    compose.wait_healthy(*NAMES)
    secret_values = {compose.run("exec", "-T", name, "cat", "/run/raftkv/secret") for name in NAMES}
    assert len(secret_values) == 1
    assert re.fullmatch(r"[0-9a-f]{64}", secret_values.pop())
    assert compose.run("exec", "-T", "n1", "ls", "/run/raftkv").split() == ["secret"]


def test_health_commands_in_a_container_see_exactly_the_three_nodes(compose: Compose) -> None:
    def nodes_if_ready() -> list[dict[str, Any]]:
        # Until the nodes have all reached each other, the state may be "degraded" and the exit code 1.
        output = compose.run("exec", "-T", "n2", "sh", "-c", "raftkv cluster health -o json || true")
        health = json.loads(output)
        return health["nodes"] if health["ready"] == 3 else []

    nodes = wait_for("three ready voters", nodes_if_ready)
    assert [(node["name"], node["answers"]) for node in nodes] == [(name, True) for name in NAMES]
    assert "can't be reached" not in compose.run("exec", "-T", "n1", "sh", "-c", "raftkv status 2>&1")


def test_any_node_accepts_writes_from_host_and_container(compose: Compose) -> None:
    for name in NAMES:
        with SyncClient(compose.url(name)) as client:
            client.put(f"written-at/{name}", name.encode())
    assert compose.raftkv("kv", "get", "written-at/n3") == "n3"
    compose.raftkv("kv", "put", "written-at/inside", "there")
    with SyncClient(compose.urls()) as client:
        assert client.get("written-at/inside").value == b"there"


async def test_cluster_survives_a_killed_paused_or_disconnected_container(compose: Compose) -> None:
    """The faults happen under load, then all nodes restart. The history must be linearizable and all nodes
    must agree."""
    traffic = PatientTraffic(compose.urls(), seed=1)

    async def in_thread(function: Callable[..., Any], *args: str) -> Any:
        return await asyncio.to_thread(function, *args)

    async def wait_for_writes(began: float, what: str) -> None:
        """Waits for a write to succeed while the fault is still active."""
        moment = time.monotonic()
        while traffic.resumed_after_s(moment) is None:
            assert time.monotonic() < moment + HANG_S, "writes did not resume"
            await asyncio.sleep(0.02)
        gap_s, _ = traffic.write_gap(began, time.monotonic())
        record_figure(f"{what}: {gap_s:.2f} s without an acknowledged write")

    async def faults() -> None:
        docker = compose.docker
        leader = await in_thread(compose.leader)
        began = time.monotonic()
        await in_thread(compose.run, "kill", leader)
        await wait_for_writes(began, f"killed {leader}, the leader")
        await in_thread(compose.run, "start", leader)
        await in_thread(compose.wait_ready)

        leader = await in_thread(compose.leader)
        began = time.monotonic()
        await in_thread(compose.pause, leader)
        await wait_for_writes(began, f"paused {leader}, the leader")
        await in_thread(compose.run, "unpause", leader)
        await in_thread(compose.wait_ready)

        leader = await in_thread(compose.leader)
        container = await in_thread(compose.container, leader)
        began = time.monotonic()
        await in_thread(docker.run, "network", "disconnect", compose.network, container)
        await wait_for_writes(began, f"disconnected {leader}, the leader")
        await in_thread(docker.run, "network", "connect", "--alias", leader, compose.network, container)
        await in_thread(compose.wait_ready)

        began = time.monotonic()
        await in_thread(compose.run, "restart", *NAMES)
        await wait_for_writes(began, "restarted all")
        await in_thread(compose.wait_ready)

    await traffic.begin()
    async with traffic.running([traffic.client() for _ in range(LOAD_CLIENTS)]):
        await faults()
    await traffic.check()
    record_figure(f"{len(traffic.history.calls)} operations, {len(traffic.history.log)} revisions")
    assert len(traffic.history.calls) > 200
    assert len({await asyncio.to_thread(export, url) for url in compose.urls()}) == 1


def export(url: str) -> bytes:
    with urllib.request.urlopen(f"{url}/v1/export", timeout=HANG_S) as response:
        return response.read()


@pytest.mark.needs("k6")
@pytest.mark.parametrize("script", K6_SCRIPTS)
def test_k6_script_passes_on_the_published_ports(compose: Compose, script: str, tmp_path: Path) -> None:
    compose.wait_ready()
    variables = {"URLS": ",".join(compose.urls()), "DURATION": "3s", "LATENCY_FACTOR": "off"}
    variables |= {"RATE": "20", "CALM": "10", "SPIKE": "100"}
    variables["K6_SETUP_TIMEOUT"] = f"{HANG_S:g}s"  # Writing the keys can outlast the default when busy.
    summary = tmp_path / "summary.json"
    k6 = (str(find_program("k6")), "run", "--no-usage-report", "--address=", f"--summary-export={summary}")
    compose.docker.shell(*k6, f"loadtest/{script}.js", extra_env=variables)
    metrics = json.loads(summary.read_text())["metrics"]
    assert metrics["iterations"]["count"] > 0
    assert metrics["checks"]["fails"] == 0


def test_the_failover_demo_loses_nothing(compose: Compose) -> None:
    compose.wait_ready()
    environment = {**compose.docker.environment, **compose.environment, "RAFTKV_COMPOSE": compose.args[0]}
    result = subprocess.run(
        ["scripts/demo_failover.sh", "--seconds", "9"],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    for name in NAMES:
        assert f"lost writes, read back from {name}: 0" in result.stdout
    for line in result.stdout.splitlines():
        record_figure(f"demo: {line}")


# --- the profiles, whose images take minutes to build ----------------------------------------------------


def test_snapshot_is_published_to_the_ceph_profile(compose: Compose) -> None:
    """Nodes with data are ready before Ceph starts, and must find it. Ceph's data survives a restart."""
    compose.environment["RAFTKV_SNAPSHOTS"] = CEPH_STORE
    compose.run("up", "--detach", *NAMES)
    compose.wait_ready()
    build_ceph(compose)
    began = time.monotonic()
    compose.run("up", "--detach", "ceph")
    compose.wait_healthy("ceph")
    record_figure(f"ceph healthy after {time.monotonic() - began:.2f} s")
    compose.raftkv("kv", "put", "in/ceph", "yes")
    assert "in/ceph" not in compose.raftkv("snapshot", "create")  # It prints the snapshot's ID, not its keys.
    output = compose.raftkv("backup", "verify", "latest", "--from", CEPH_STORE)
    assert "sound" in output

    compose.run("restart", "--timeout", "30", "ceph")
    compose.wait_healthy("ceph")
    compose.raftkv("kv", "put", "in/ceph", "again")
    wait_for("a second snapshot", lambda: _snapshot_created(compose))
    assert len(compose.raftkv("snapshot", "list").strip().splitlines()) >= 3  # a header and two snapshots


def build_ceph(compose: Compose) -> None:
    compose.build("raftkv-ceph:dev", "--file", "cluster/images/ceph/Dockerfile", ".", suite="trixie")


@pytest.mark.needs("node", "npm")
def test_postman_collection_passes(compose: Compose) -> None:
    """Runs from the host, which cannot reach the advertised addresses, with the previous test's store. It
    targets the leader, which serves the publishing operations."""
    wait_for("the store responds", lambda: _snapshot_created(compose))
    leader = compose.leader()
    follower = next(name for name in NAMES if name != leader)
    result = subprocess.run(
        [ROOT / "loadtest" / "postman" / "run", compose.url(leader)],
        env={**os.environ, "FOLLOWER_URL": compose.url(follower), "REQUIRE_FOLLOWER": "true"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout[-8000:] + result.stderr
    (asserted,) = re.findall(r"assertions \|\s+(\d+) \|\s+0 \|", result.stdout)
    record_figure(f"newman against the containers: {asserted} assertions, none failed")


def _snapshot_created(compose: Compose) -> bool:
    try:
        compose.raftkv("snapshot", "create")
    except AssertionError:
        return False
    return True


def test_new_nodes_wait_for_ceph_and_then_form_a_cluster(docker: Docker, image: str) -> None:
    """Until Ceph starts, the nodes have neither its configuration nor its key."""
    compose = Compose(docker, compose_commands())
    compose.environment["RAFTKV_SNAPSHOTS"] = CEPH_STORE
    build_ceph(compose)
    try:
        compose.run("up", "--detach", *NAMES)
        wait_for("the cause in the log", lambda: f"waiting for access to {CEPH_STORE}" in compose.run("logs"))
        assert status_of(f"{compose.url('n1')}/readyz") == 503
        began = time.monotonic()
        compose.run("up", "--detach", "ceph")
        compose.wait_ready()
        record_figure(f"ceph up to three new nodes ready: {time.monotonic() - began:.2f} s")
        compose.raftkv("backup", "create")
        assert "sound" in compose.raftkv("backup", "verify", "--from", CEPH_STORE)
    finally:
        compose.run("down", "--volumes")


def test_prometheus_profile_scrapes_every_node(compose: Compose) -> None:
    compose.build("raftkv-prometheus:dev", "cluster/images/prometheus")
    compose.wait_ready()
    compose.run("up", "--detach", "prometheus")
    compose.wait_healthy("prometheus")
    url = f"http://127.0.0.1:{compose.ports['prometheus']}/api/v1"

    def up() -> bool:
        with urllib.request.urlopen(f"{url}/query?query=up", timeout=5) as response:
            result = json.load(response)["data"]["result"]
        return [series["value"][1] for series in result] == ["1"] * len(NAMES)

    wait_for("three targets up", up)
    with urllib.request.urlopen(f"{url}/rules", timeout=5) as response:
        groups = json.load(response)["data"]["groups"]
    assert sum(len(group["rules"]) for group in groups) > 0


def test_every_file_mounted_by_compose_exists(compose: Compose) -> None:
    """Docker mounts a missing file as a directory. This is Grafana's only test: its image is unavailable."""
    text = (ROOT / "docker-compose.cluster.yml").read_text()
    sources = re.findall(r"- (\./[^:]+):", text)
    assert len(sources) >= 4
    assert [source for source in sources if not (ROOT / source).exists()] == []
    assert set(compose.run("config", "--services").split()) == {*NAMES, "ceph", "prometheus", "grafana"}
