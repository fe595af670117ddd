"""The manual's recipes work for a team on a deployed cluster, although the leader is killed within each."""

import asyncio
import json
import os
import re
import shlex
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
from tests.unit.fake_node import FakeNode, Reply, problem

PAGE = (Path(__file__).parents[2] / "docs/guide/recipes.md").read_text()
SETUP = [Example(0, f". {shlex.quote(str(EXAMPLE_FILES / 'requests.sh'))}", None)]
RECIPES = sections(PAGE)
del RECIPES["Service discovery"]  # tests/applications runs it through a leader kill and other faults.
# After its first line of output, a program waits until its stdin is closed.
PAUSING = "import builtins, sys\ndef print(*words): builtins.print(*words, flush=True); sys.stdin.read()\n"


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
                self.send_header("Raftkv-Served-By", response.headers["Raftkv-Served-By"])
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
        shell.run(f"api={url}/v1")
        for command in SETUP + commands:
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
    options = f'header = "Authorization: Bearer {shop.token}"\n'
    (tmp_path / ".curlrc").write_text(options)
    commands: list[Example] = []
    with Shell(tmp_path, {"CURL_HOME": str(tmp_path)}) as shell:
        for example in examples(RECIPES[title]):
            if example.program:
                assert len(commands) > 2, "each program follows its form for curl"
                run_commands(cluster, shell, commands)
                run_program(cluster, shop, example, tmp_path)
                commands = []
            else:
                commands.append(example)
    assert not commands


def test_an_error_is_not_reported_as_a_skipped_job(cluster: DeployedCluster) -> None:
    script = "\n".join(each.text for each in [*SETUP, *list(examples(RECIPES["Run a job once"]))[:3]])
    variables = [
        f"api={cluster.api_url(cluster.running()[0])}/v1",
        f"CURL_CA_BUNDLE={cluster.tls_dir}/ca.pem",
    ]
    done = subprocess.run(
        ["env", *variables, "sh", "-ec", script], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert "unauthenticated" in done.stderr


NAMES = ["invoice#1", "invoice#2", "a b", "a+b", "a%20b", "a?ttl=1ms", "a&b", "[1-2]", "..", "a//b", "grüße"]


def test_any_name_is_a_job_of_its_own(cluster: DeployedCluster, shop: Team, tmp_path: Path) -> None:
    (tmp_path / ".curlrc").write_text(f'header = "Authorization: Bearer {shop.token}"\n')
    environment = {"CURL_HOME": str(tmp_path), "CURL_CA_BUNDLE": f"{cluster.tls_dir}/ca.pem"}
    environment["api"] = f"{cluster.api_url(leader_after_repair(cluster))}/v1"
    done = run_functions('for name; do once "$name"; allowed "$name" && echo true; done', environment, *NAMES)
    assert done.stdout.split() == ["running", "true"] * len(NAMES), done.stderr
    with cluster.client() as admin:
        for folder in ("shop/done/", "shop/rate/"):
            assert {item.key.removeprefix(folder) for item in admin.list(folder)} >= set(NAMES)


@pytest.mark.parametrize("page", [b"<h1>Back soon</h1>", b'{"message": "maintenance"}'])
async def test_a_proxys_page_starts_no_job(page: bytes) -> None:
    async with FakeNode(Reply(200, page, is_from_node=False), problem(412, "precondition_failed")) as proxy:
        done = await asyncio.to_thread(run_functions, "once invoices", {"api": f"{proxy.url}/v1"})
    assert done.stdout == "skipped\n"


@pytest.mark.parametrize(
    "body", ["-d @-", "-d@-", "-d @/dev/stdin", "-d @/dev/fd/0", "-T -", "-sT-", "--upload-file -"]
)
async def test_a_piped_body_is_sent_whole_and_only_once(body: str) -> None:
    unchunked = "-H Expect: -H Transfer-Encoding: -H 'Content-Length: 3'"  # for the fake node
    script = f'printf one | send -X PUT {unchunked} {body} "$api/kv/config"'
    async with FakeNode(Reply(502, b"Bad Gateway", is_from_node=False), Reply(200, b"{}")) as proxy:
        done = await asyncio.to_thread(run_functions, script, {"api": f"{proxy.url}/v1"})
    assert (done.returncode, [each.body for each in proxy.requests]) == (2, [b"one"])


async def test_a_file_is_sent_again_and_never_redirected(tmp_path: Path) -> None:
    (tmp_path / "body").write_text("one")
    script = 'send -X PUT -d "@$1" "$api/kv/dev/config-"'
    async with FakeNode(Reply(502, b"Bad Gateway", is_from_node=False), Reply(200, b"{}")) as proxy:
        await asyncio.to_thread(run_functions, script, {"api": f"{proxy.url}/v1"}, str(tmp_path / "body"))
    assert [(each.body, each.headers["raftkv-route"]) for each in proxy.requests] == [(b"one", "forward")] * 2


@pytest.mark.parametrize(
    ("body", "sent"),
    [
        *((f"{option}@missing", []) for option in ("-d", "-d ", "--data ", "--data-binary ", "--json ")),
        ("--data-raw @missing", [b"@missing"]),
        ("-d anna@missing", [b"anna@missing"]),
        ("-d '-d @missing'", [b"-d @missing"]),
    ],
)
async def test_a_missing_file_is_not_sent_as_an_empty_body(body: str, sent: list[bytes]) -> None:
    script = f'send -X PUT {body} "$api/kv/config"'
    async with FakeNode(Reply(200, b"{}")) as node:
        done = await asyncio.to_thread(run_functions, script, {"api": f"{node.url}/v1"})
    assert [each.body for each in node.requests] == sent
    assert (done.returncode, done.stderr) == ((0, "") if sent else (2, "cannot read missing\n"))


async def test_a_request_without_a_piped_body_leaves_the_input_of_a_loop() -> None:
    script = 'printf "a\\nb\\n" | while read -r name; do send -X PUT -d - -o - "$api/kv/$name"; done'
    async with FakeNode(Reply(200, b"{}"), Reply(200, b"{}")) as node:
        await asyncio.to_thread(run_functions, script, {"api": f"{node.url}/v1"})
    assert [each.body for each in node.requests] == [b"-"] * 2


@pytest.mark.parametrize(
    ("reply", "code"),
    [
        (Reply(200, b'{"value":2}'), 0),
        (Reply(200, b'{"value":3}'), 1),
        (Reply(400, b'{"retryable":false}'), 2),
    ],
)
async def test_the_rate_limit_is_an_exit_code(reply: Reply, code: int) -> None:
    async with FakeNode(reply) as node:
        done = await asyncio.to_thread(run_functions, "allowed anna", {"api": f"{node.url}/v1"})
    assert done.returncode == code


def run_functions(script: str, variables: dict[str, str], *arguments: str) -> subprocess.CompletedProcess:
    """Runs a script that may use the one-line functions of the recipes."""
    lines = [*(each.text for each in SETUP), *re.findall(r"(?m)^\w+\(\) \{ .* \}$", PAGE), script]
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
