"""The manual's recipes work for a team on a deployed cluster, although the leader is killed within each."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deployed.cluster import DeployedCluster, Team, deployed
from tests.documentation.examples import Example, Shell, examples, output_matches, sections
from tests.waiting import wait_settled

PAGE = (Path(__file__).parents[2] / "docs/recipes.md").read_text()
SETUP = list(examples(PAGE.partition("\n## ")[0]))
RECIPES = sections(PAGE)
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


def run_commands(cluster: DeployedCluster, shell: Shell, commands: list[Example]) -> None:
    leader = leader_after_repair(cluster)
    follower = next(name for name in cluster.names if name != leader)
    shell.run(f"api={cluster.api_url(follower)}/v1")
    for command in SETUP + commands[:2]:
        shell.check(command)
    cluster.kill(leader)
    for command in commands[2:]:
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
    "title", [pytest.param(each, marks=() if "lock" in each else pytest.mark.soak) for each in RECIPES]
)
def test_a_recipe_survives_a_kill_of_the_leader(
    cluster: DeployedCluster, shop: Team, title: str, tmp_path: Path
) -> None:
    options = f'header = "Authorization: Bearer {shop.token}"\ncacert = "{cluster.tls_dir}/ca.pem"\n'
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
