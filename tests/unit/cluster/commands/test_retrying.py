"""What `--retry-forever` retries, and what still ends a command."""

import json

import pytest

from cluster.commands import retrying
from tests.unit.cluster.commands.running import node, run
from tests.unit.fake_node import Reply, problem


@pytest.fixture(autouse=True)
def without_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retrying, "RETRY_S", 0)
    monkeypatch.setattr("raftkv.client.queue_worker.PAUSE_S", (0, 0))


def listing(revision: int, *keys: str) -> Reply:
    """Returns a stream that lists the keys, and then reports that its history is gone."""
    items = [{"key": key, "value": "", "create_revision": 1, "mod_revision": 1, "version": 1} for key in keys]
    lines = [
        {"revision": revision, "items": items},
        {"revision": revision, "ready": True},
        {"code": "compacted"},
    ]
    body = "".join(json.dumps(line) + "\n" for line in lines).encode()
    return Reply(200, body, {"Raftkv-Revision": str(revision)})


@pytest.mark.parametrize("command", ["watch a {}", "lock a {}", "elect a {}", "queue work a {} true"])
@pytest.mark.parametrize(("option", "last"), [("", "unauthenticated"), ("--retry-forever", "forbidden")])
def test_an_invalid_token_is_retried_but_a_missing_permission_is_not(command, option, last) -> None:
    with node(*[problem(401, "unauthenticated")] * 6, *[problem(403, "forbidden")] * 9) as fake:
        result = run(*f"--endpoints {fake.url} {command.format(option)}".split())
    assert (result.exit_code, f"raftkv: {last}" in result.stderr) == (2, True)
    assert result.stderr.count("retrying after unauthenticated") == bool(option)


@pytest.mark.parametrize("command", ["watch a {}", "lock a {}", "elect a {}", "queue work a {} true"])
@pytest.mark.parametrize(
    "reply",
    [
        Reply(404, b"404 page not found"),
        Reply(403, b"<html>"),
        Reply(302, b"", {"Location": "/maintenance"}),
    ],
    ids=lambda reply: str(reply.status),
)
def test_only_a_node_can_reject_a_command_for_good(command: str, reply: Reply) -> None:
    with node(*[reply] * 4, *[problem(403, "forbidden")] * 9) as fake:
        result = run(*f"--endpoints {fake.url} {command.format('--retry-forever')}".split())
    assert (result.exit_code, "raftkv: forbidden" in result.stderr) == (2, True), result.output


def test_a_new_listing_reports_the_keys_that_have_vanished() -> None:
    with node(listing(1, "a", "b"), listing(5, "b", "c"), listing(9)) as fake:
        result = run(
            "watch", "--prefix=", "--initial", "--retry-forever", "--count=7", "--endpoints", fake.url
        )
    events = [" ".join(line.split()[:3]) for line in result.stdout.splitlines()]
    assert events == ["1 put a", "1 put b", "5 put b", "5 put c", "5 delete a", "9 delete b", "9 delete c"]


@pytest.mark.parametrize("option", ["--initial", "--retry-forever"])
def test_either_option_alone_does_not_skip_changes(option: str) -> None:
    with node(listing(1)) as fake:
        assert run("watch", "--prefix=", option, "--endpoints", fake.url).exit_code == 3


def test_a_limited_wait_contradicts_retrying_forever() -> None:
    with node() as fake:
        result = run("lock", "a", "--wait=1", "--retry-forever", "--endpoints", fake.url)
    assert (result.exit_code, "cannot be combined" in result.stderr) == (2, True)
