"""The manual's recipes work for a team on a deployed cluster, although the leader is killed within each."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest

from tests.deployed.cluster import DeployedCluster, Team, deployed
from tests.documentation.examples import EXAMPLE_FILES, Example, Shell, examples, output_matches, sections
from tests.support.waiting import wait_settled

PAGE = (Path(__file__).parents[2] / "docs/guide/recipes.md").read_text()
RECIPES = sections(PAGE)
del RECIPES["Service discovery"]  # tests/applications runs it through a leader kill and other faults.
# After its first line of output, a program waits until its stdin is closed.
PAUSING = "import builtins, sys\ndef print(*words): builtins.print(*words, flush=True); sys.stdin.read()\n"


@pytest.fixture(autouse=True)
def command_on_the_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DeployedCluster]:
    with deployed(tmp_path_factory.mktemp("recipes")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shop(cluster: DeployedCluster) -> Team:
    return cluster.add_team("shop")


def leader_after_repair(cluster: DeployedCluster) -> str:
    for name in set(cluster.names) - set(cluster.running()):
        cluster.start(name)
    wait_settled(cluster)
    with cluster.client() as admin:
        return admin.status()["leader"]


@contextmanager
def failing_balancer(cluster: DeployedCluster) -> Iterator[str]:
    """Yields the URL of a load balancer that drops each request's connection once, after a node has applied
    it. The first node that it uses is the leader, which is killed at that moment."""
    leader, is_retry = leader_after_repair(cluster), False

    class Handler(BaseHTTPRequestHandler):
        def relay(self) -> None:
            nonlocal is_retry
            name = leader if cluster.alive(leader) else cluster.running()[0]
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with closing(
                HTTPSConnection(cluster.host(name), cluster.api_port(name), context=cluster.client_tls)
            ) as node:
                node.request(self.command, self.path, body, dict(self.headers))
                response = node.getresponse()
                content = response.read()
            if name == leader:
                cluster.kill(leader)
            if is_retry:
                self.send_response(response.status)
                for header in ("Raftkv-Served-By", "Content-Type"):
                    self.send_header(header, response.headers[header])
                self.end_headers()
                self.wfile.write(content)
            is_retry = not is_retry or response.status >= 500

        do_GET = do_PUT = do_POST = do_DELETE = relay

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def run_commands(cluster: DeployedCluster, shell: Shell, commands: list[Example]) -> None:
    with failing_balancer(cluster) as url:
        shell.run(f"export RAFTKV_ENDPOINTS={url}")
        for command in commands:
            shell.check(command)


def run_program(cluster: DeployedCluster, shop: Team, program: Example, home: Path) -> None:
    leader = leader_after_repair(cluster)
    environment = {**cluster.environment(shop), "XDG_CONFIG_HOME": str(home)}
    words, pipe = [sys.executable, "-c", PAUSING + program.text], subprocess.PIPE
    with subprocess.Popen(words, env=environment, stdin=pipe, stdout=pipe, text=True) as process:
        output = process.stdout.readline()
        cluster.kill(leader)
        output += process.communicate()[0]
    assert process.returncode == 0
    assert output_matches(program.printed, output), output


@pytest.mark.parametrize(
    "title", [pytest.param(each, marks=() if "once" in each else pytest.mark.soak) for each in RECIPES]
)
def test_a_recipe_survives_a_kill_of_the_leader(
    cluster: DeployedCluster, shop: Team, title: str, tmp_path: Path
) -> None:
    commands: list[Example] = []
    with Shell(tmp_path, {"RAFTKV_TOKEN": shop.token}) as shell:
        for example in examples(RECIPES[title]):
            if example.program:
                assert commands, "each program follows its form for the shell"
                run_commands(cluster, shell, commands)
                run_program(cluster, shop, example, tmp_path)
                commands = []
            else:
                commands.append(example)
    assert not commands


def test_an_error_is_neither_a_skipped_job_nor_an_allowed_request(
    cluster: DeployedCluster, shop: Team
) -> None:
    environment = {**cluster.environment(shop), "RAFTKV_TOKEN": "wrong"}
    for script in ("once invoices", "allowed anna"):
        done = run_functions(script, environment)
        assert (done.returncode > 0, done.stdout) == (True, "")
        assert "unauthenticated" in done.stderr


NAMES = ["invoice#1", "invoice#2", "a b", "a+b", "a%20b", "a?ttl=1ms", "a&b", "[1-2]", "..", "a//b", "grüße"]


def test_any_name_is_a_job_of_its_own(cluster: DeployedCluster, shop: Team) -> None:
    leader_after_repair(cluster)
    environment = cluster.environment(shop)
    done = run_functions('for name; do once "$name"; allowed "$name" && echo true; done', environment, *NAMES)
    assert done.stdout.split() == ["running", "true"] * len(NAMES), done.stderr
    with cluster.client() as admin:
        for folder in ("shop/done/", "shop/rate/"):
            assert {item.key.removeprefix(folder) for item in admin.list(folder)} >= set(NAMES)


def run_functions(script: str, variables: dict[str, str], *arguments: str) -> subprocess.CompletedProcess:
    """Runs a script that may use the one-line functions of the recipes."""
    lines = [*re.findall(r"(?m)^\w+\(\) \{ .* \}$", PAGE), script]
    words = ["sh", "-c", "\n".join(lines), "sh", *arguments]
    return subprocess.run(words, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.needs("node")
@pytest.mark.parametrize(
    ("first", "settled", "outcome"),
    [
        ((504, '{"outcome": "unknown", "retryable": true}'), False, "unknown"),
        ((200, '{"revis'), False, "unknown"),
        ((200, "<h1>Back soon</h1>"), False, "unknown"),
        ((502, "Bad Gateway"), True, "not_applied"),
        ((503, '{"outcome": "not_applied", "retryable": true}'), False, "not_applied"),
    ],
)
def test_the_javascript_example_remembers_an_unknown_outcome(first, settled: bool, outcome: str) -> None:
    functions = (EXAMPLE_FILES / "example.mjs").read_text().partition("const revision =")[0]
    responses = [first, (403, json.dumps({"outcome": "not_applied", "settled": settled}))]
    program = f"""{functions}
        const headers = (body) => (body.startsWith("{{") ? {{ "Raftkv-Served-By": "n1" }} : {{}});
        const responses = {json.dumps(responses)}.map(
            ([status, body]) => new Response(body, {{ status, headers: headers(body) }}));
        const fetch = async () => responses.shift();
        await put("a", "b").catch((error) => console.log(error.cause.outcome));"""
    words = ["env", "RAFTKV_TOKEN_FILE=/dev/null", "node", "--input-type=module"]
    assert subprocess.check_output(words, input=program, text=True).strip() == outcome
