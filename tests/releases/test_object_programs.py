"""A generated program gives the same results with today's code as with the release that it was written for.

Three replicas run it, and are restarted between its phases. The oracle is the run in which all of them stay
with the release. `TEST_FIRST_SEED=N` starts at a seed that has failed.
"""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache, partial

import pytest

from raftkv.embedded import Node
from tests.releases.history import RELEASES, TODAY, Build, checkout
from tests.releases.object_programs import Program, generate, with_declared_hooks
from tests.support.seeds import seeds

pytestmark = pytest.mark.needs("git history")

Host = Callable[..., object]

REPLICAS = "abc"
# The replicas that run today's code in each phase.
NO_UPGRADE = ("", "", "", "", "")
UPGRADES = {
    "rolling": ("", "a", "ab", "abc", "abc"),
    "all at once": ("", "", "abc", "abc", "abc"),
    "without stored objects": ("abc",) * 5,
}
THEMES = {
    "0.2.0": (
        "wrong arguments",
        "indirect calls",
        "results of indirect calls",
        "local data",
        "local resources",
    ),
    "0.3.0": ("wrong arguments", "hooks", "hooks that look alike", "early state", "local resources"),
    "0.4.0": ("hooks", "hooks that look alike"),
}
# Nothing else shows that such a program is one of 0.2.0.
# See "Upgrade from 0.2.0" in CHANGELOG.md.
NEEDS_COMPAT = ("results of indirect calls", "without stored objects")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(data_dir=tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture(scope="module")
def host_of(node: Node, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Host]]:
    @cache
    def start(build: Build, compat: str = "") -> Host:
        command = build.python(
            "-m", "tests.releases.object_host", node.url, str(tmp_path_factory.mktemp("programs"))
        )
        process = subprocess.Popen(
            ["env", f"RAFTKV_COMPAT={compat}", *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(process)

        def ask(*words: object) -> object:
            print(json.dumps(words), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        return ask

    with ExitStack() as stack:
        yield start


def has_checkpoint(node: Node, prefix: str) -> bool:
    return bool(list(node.client.list(f"{prefix}/checkpoints/")))


def needs_declaration(node: Node, version: str, program: Program, prefix: str) -> bool:
    """A shared hook counts for each process in 0.3.0, and once in 0.4.0. Until their first checkpoint, both
    may have stored the same log, and one source can't have both results. See "Migrate to declared hooks"
    in CHANGELOG.md."""
    return version == "0.3.0" and program.shares_a_hook and not has_checkpoint(node, prefix)


def run(
    program: Program,
    prefix: str,
    old: Host,
    new: Host,
    upgraded: tuple[str, ...],
    *,
    must_declare: Callable[[], bool] = lambda: False,
) -> list:
    """Returns everything that the program's user can observe. If `must_declare` holds when the upgrade
    begins, the user follows the manual, and upgrades all replicas at once, with declared hooks."""
    observed, hosts, source = [], {}, program.source

    def observe(command: str, name: str, *arguments: object) -> None:
        observed.append((command, name, hosts[name](command, name, *arguments)))

    for calls, names in zip(program.phases, upgraded, strict=True):
        if names and new not in hosts.values() and must_declare():
            source, old = with_declared_hooks(program).source, new
        for name in REPLICAS:
            if name in hosts:
                observe("stop", name)
            hosts[name] = new if name in names else old
            observe("start", name, prefix, source)
            observe("show", name)
        for call in calls:
            observe("call", *call)
        for command in ("settle", "show"):
            for name in REPLICAS:
                observe(command, name)
    for name in REPLICAS:
        observe("stop", name)
    return observed


@pytest.mark.parametrize("count", [1, pytest.param(20, marks=pytest.mark.soak)])
@pytest.mark.parametrize(("version", "theme"), [(each, theme) for each in THEMES for theme in THEMES[each]])
def test_an_upgrade_changes_no_result(node: Node, host_of, version: str, theme: str, count: int) -> None:
    release = next(release for release in RELEASES if release.version == version)
    old, new = host_of(checkout(release)), host_of(TODAY)
    for seed in seeds(count):
        program = generate(theme, seed, REPLICAS, len(NO_UPGRADE))
        expected = run(program, secrets.token_hex(), old, new, NO_UPGRADE)
        assert all(command == "call" for command, _, result in expected if isinstance(result, dict))
        for upgrade, upgraded in UPGRADES.items():
            today = host_of(TODAY, release.compat) if (theme, upgrade) == NEEDS_COMPAT else new
            prefix, case = secrets.token_hex(), f"seed {seed}, {upgrade}"
            must_declare = partial(needs_declaration, node, version, program, prefix)
            assert run(program, prefix, old, today, upgraded, must_declare=must_declare) == expected, case
            assert has_checkpoint(node, prefix), f"{case}: there is no checkpoint"


def test_a_shared_hook_on_a_new_prefix_counts_as_in_0_4_0_unless_it_is_declared(host_of) -> None:
    def results(program: Program, build: Build) -> list:
        return run(program, secrets.token_hex(), host_of(build), host_of(build), NO_UPGRADE)

    program = generate("hooks", 2, REPLICAS, len(NO_UPGRADE))
    releases = {release.version: release for release in RELEASES}
    for_each_process = results(program, checkout(releases["0.3.0"]))
    once = results(program, checkout(releases["0.4.0"]))
    assert program.shares_a_hook
    assert for_each_process != once
    assert results(program, TODAY) == once
    assert results(with_declared_hooks(program), TODAY) == for_each_process


@pytest.mark.soak
@pytest.mark.parametrize(
    ("seed", "upgraded"),
    [(143223552, UPGRADES["rolling"]), (143223537, ("", "", "a", "ab", "abc"))],
    ids=["by the hook's calls", "by a checkpoint"],
)
def test_a_shared_hook_survives_a_rolling_upgrade_if_the_log_shows_0_3_0(host_of, seed, upgraded) -> None:
    old = host_of(checkout(next(release for release in RELEASES if release.version == "0.3.0")))
    program = generate("hooks", seed, REPLICAS, len(NO_UPGRADE))
    expected = run(program, secrets.token_hex(), old, old, NO_UPGRADE)
    assert program.shares_a_hook
    assert run(program, secrets.token_hex(), old, host_of(TODAY), upgraded) == expected
