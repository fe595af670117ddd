"""The CLI: what it sends, what it prints, and the exit code for each outcome."""

from __future__ import annotations

import hashlib
import json
import os
import resource
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from cluster.certificate_authority import LOCAL_HOSTS, make_all
from cluster.cli import cli
from cluster.commands import failures
from cluster.commands.members.reconcile import Reconciliation
from cluster.commands.output import preview
from raftkv.api.wire.problems import TABLE
from raftkv.client import Client
from raftkv.client.responses import transient
from raftkv.client.waiting import on_retry
from raftkv.errors import StoreUnavailable
from tests.unit.cluster.commands.running import node, run, run_against, terminal
from tests.unit.cluster.statuses import single_node_status
from tests.unit.fake_node import Drop, Reply, Word, problem, written

__all__ = ["terminal"]  # a fixture


def commands() -> Iterator[tuple[str, ...]]:
    for name in cli.list_commands(None):  # type: ignore[arg-type]
        command = cli.get_command(None, name)  # type: ignore[arg-type]
        yield (name,)
        for sub in command.list_commands(click.Context(command)) if isinstance(command, click.Group) else ():
            yield (name, sub)


def test_every_command_has_help_with_an_example() -> None:
    for path in commands():
        result = run(*path, "--help")
        assert result.exit_code == 0, path
        if path[0] != "journal":
            assert "Example" in result.output, path


def test_get_prints_only_the_value() -> None:
    with node(Reply(200, b"\x00\xffbytes", {"ETag": '"3"'})) as fake:
        result = run_against(fake, "kv", "get", "k")
    assert (result.exit_code, result.stdout_bytes) == (0, b"\x00\xffbytes")


@pytest.mark.parametrize(
    ("reply", "code"),
    [
        (problem(404, "key_not_found"), 3),
        (problem(412, "precondition_failed"), 4),
        (problem(503, "no_leader", retryable=True), 5),
        (problem(504, "commit_timeout", outcome="unknown", retryable=True), 6),
        (Drop(), 6),
        (problem(413, "value_too_large"), 2),
        (problem(409, "not_a_number"), 2),
        (Reply(200, b"<html>"), 1),
    ],
)
def test_exit_code_reflects_the_write_outcome(reply: Word, code: int) -> None:
    with node(reply) as fake:
        result = run_against(fake, "kv", "put", "k", "v", timeout="1" if code in (5, 6) else "100")
    assert result.exit_code == code
    assert result.stderr.startswith("raftkv: ")
    assert result.stdout == ""
    assert ("may have been written" in result.stderr) == (code == 6)


@pytest.mark.parametrize("words", [("kv", "put", "k", "v"), ("watch", "k")], ids=" ".join)
def test_unreachable_node_is_unavailable(words: tuple[str, ...]) -> None:
    with node(written()) as fake:
        url = fake.url
    result = run(*words, "--endpoints", url, "--timeout", "0.2")
    assert result.exit_code == 5


def test_watch_times_out_on_an_unresponsive_node() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        assert run("watch", "k", "--endpoints", url, "--timeout", "0.2").exit_code == 5


@pytest.mark.slow
def test_wrong_port_is_reported_during_retries() -> None:
    with socket.socket() as closed:  # It stays bound, or another test could listen on its port.
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        result = run("kv", "put", "k", "v", "--endpoints", url, "--timeout", "3")
    first, *_, last = result.stderr.splitlines()
    assert first == f"raftkv: still trying: unreachable: PUT {url}: connection refused"
    assert "RAFTKV_ENDPOINTS" in last


@pytest.mark.parametrize("code", [error.code for error, row in TABLE.items() if row.status == 404])
def test_not_found_exits_3(code: str) -> None:
    if code in ("no_such_route", "no_such_operation"):  # no command causes these
        return
    with node(problem(404, code)) as fake:
        assert run_against(fake, "role", "delete", "on-call", "--yes").exit_code == 3


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        ("certificate verify failed: unable to get local issuer certificate", "--ca-file"),
        ("certificate verify failed: certificate has expired", "give the node a new certificate"),
        ("certificate verify failed: IP address mismatch, certificate is not valid for '::1'", "use a name"),
        ("wrong version number", "http://"),
    ],
)
def test_each_reason_has_its_own_advice(reason: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    failures.advise(f"unreachable: GET https://h:1: [SSL: SOME_WORD] {reason} (_ssl.c:992)")
    assert advice in capsys.readouterr().err


def test_missing_token_error_says_what_to_set() -> None:
    with node(problem(401, "unauthenticated")) as fake:
        result = run("kv", "get", "k", "--endpoints", fake.url)
    assert "--token-file or RAFTKV_TOKEN_FILE" in result.stderr


def test_only_prolonged_retries_are_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """An election is not reported. A wrong address is, within a second of the first failure."""
    now = [100.0]
    monkeypatch.setattr(failures.time, "monotonic", lambda: now[0])
    reported = []
    with failures.report_retries():
        for now_s in (100.0, 100.3, 200.0, 200.4, 201.0, 204.0, 205.5):
            now[0] = now_s
            on_retry.notify(transient("no_leader", "none"))
            if capsys.readouterr().err:
                reported.append(now_s)
    assert reported == [200.4, 205.5]


@pytest.mark.parametrize(
    "endpoints", ["localhost:http", "http://h:99999", "http://a..b:1", "http://[::1", ","]
)
def test_malformed_endpoints_in_the_environment_are_named(
    endpoints: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKV_ENDPOINTS", endpoints)
    for command in (("kv", "get", "k"), ("status",), ("doctor",)):
        result = run(*command)
        assert (result.exit_code, "RAFTKV_ENDPOINTS" in result.stderr) == (2, True), result.stderr


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_doctor_uses_tls_for_the_local_cluster_if_a_ca_is_set(scheme: str, tmp_path, monkeypatch) -> None:
    used = []

    async def survey(client, *_, **__):
        used.extend(client.endpoints)
        raise SystemExit

    monkeypatch.setattr("cluster.commands.diagnosis.doctor.survey", survey)
    monkeypatch.delenv("RAFTKV_ENDPOINTS", raising=False)
    if scheme == "https":
        make_all(tmp_path, [("n1", LOCAL_HOSTS)])
        monkeypatch.setenv("RAFTKV_CA_FILE", str(tmp_path / "ca.pem"))
    run("doctor")
    assert used[0] == f"{scheme}://127.0.0.1:8400"


DESTRUCTIVE_COMMANDS = [
    ("kv", "del", "--all"),
    ("kv", "rm", "--prefix", "tmp/"),
    ("member", "remove", "n3"),
    ("token", "revoke", "5f0d4c7a"),
    ("lease", "end", "6d2f"),
]


@pytest.mark.parametrize("stdin", [b"", b"n\n", b"y\n"])
@pytest.mark.parametrize(
    "command",
    [
        *DESTRUCTIVE_COMMANDS,
        ("role", "delete", "on-call"),
        ("queue", "delete", "mail", "1"),
        ("cluster", "values", "on"),
        ("snapshot", "prune", "--keep=1"),
        ("token", "create", "ci", "--read", "a/", "--read", ""),
        ("role", "set", "ci", "--write", ""),
        ("token", "create", "ci", "--admin", ""),
    ],
)
def test_without_a_terminal_no_input_is_consent(command: tuple[str, ...], stdin: bytes) -> None:
    with node(Reply(200, b"{}")) as fake:
        refused = run_against(fake, *command, stdin=stdin)
    assert (refused.exit_code, "add --yes" in refused.stderr) == (2, True)
    assert all(request.method == "GET" for request in fake.requests)


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize("command", DESTRUCTIVE_COMMANDS)
def test_destructive_commands_prompt_on_a_terminal(command: tuple[str, ...]) -> None:
    response = {"revision": 3, "deleted": 5, "more": False, "dry_run": False}
    current = {"voters": ["n1"], "learners": [], "quorum": 1, "reachable": 1, "tolerance": 0}
    with node(Reply(200, json.dumps({**response, "before": current, "after": current}).encode())) as fake:
        refused = run_against(fake, *command, stdin=b"n\n")
        assert refused.exit_code == 1
        assert all(request.method == "GET" for request in fake.requests)
        assert run_against(fake, *command, stdin=b"y\n").exit_code == 0
        assert run_against(fake, *command, "--yes").exit_code == 0
        assert sum(request.method != "GET" for request in fake.requests) == 2


@pytest.mark.parametrize(
    ("names", "on_terminal", "code"), [("14", True, 1), ("14", False, 2), ("123", False, 0)]
)
def test_reconcile_changes_nothing_until_removals_are_confirmed(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, names: str, on_terminal: bool, code: int
) -> None:
    if on_terminal:
        request.getfixturevalue("terminal")
    listed = [f"--member=n{n}=10.0.0.{n}:8401,http://10.0.0.{n}:8400" for n in names]
    monkeypatch.setattr(Reconciliation, "_ask_leader", lambda _: [each | VOTER for each in MEMBERS])
    with node(Reply(200, b"{}")) as fake:
        result = run_against(fake, "member", "reconcile", *listed, stdin=b"n\n")
    assert (result.exit_code, "Remove n2, n3 from the cluster?" in result.stderr) == (code, bool(code))
    assert fake.requests == []


VOTER = {"role": "follower", "reachable": True}
MEMBERS = [
    {"name": f"n{n}", "peer": f"10.0.0.{n}:8401", "client_url": f"http://10.0.0.{n}:8400"} for n in (1, 2, 3)
]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--by", "n3"), "n3 is a member of this cluster already"),
        (("--by", "n4", "--peer", "10.0.0.1:8401"), "10.0.0.1:8401 is the raft address of n1"),
        (("--by", "n4", "--client-url", "http://10.0.0.1:8400"), "is the URL of n1"),
        (("--by", "n4", "--peer", "10.0.0.4"), "--peer"),
        (("--client-url", "10.0.0.4:8400"), "--client-url"),
        (("--by", "n 4"), "--by"),
    ],
    ids=lambda words: " ".join(words) if isinstance(words, tuple) else "",
)
def test_no_member_is_removed_if_its_replacement_cannot_be_added(
    words: tuple[str, ...], message: str
) -> None:
    with node(Reply(200, json.dumps({"members": MEMBERS}).encode())) as fake:
        result = run_against(fake, "member", "replace", "n2", "--yes", *words)
    assert (result.exit_code, message in result.stderr) == (2, True), result.stderr
    assert {request.method for request in fake.requests} <= {"GET"}


@pytest.mark.parametrize(
    "words",
    [("add", "n4", "--peer=h4:1", "--client-url=http://h4:2"), ("remove", "n3", "--yes")],
    ids=["add", "remove"],
)
@pytest.mark.parametrize(
    ("fields", "warns"),
    [
        ({"auto_restore": True}, True),
        ({"auto_restore": True, "dry_run": True}, False),
        ({"auto_restore": False}, False),
        ({}, False),
    ],
)
def test_a_membership_change_warns_of_what_automatic_restore_needs(words, fields, warns: bool) -> None:
    with node(Reply(200, json.dumps({"dry_run": False, **fields}).encode())) as fake:
        result = run_against(fake, "member", *words, "-o", "json")
    assert (result.exit_code, "--auto-restore" in result.stderr) == (0, warns), result.stderr


def test_a_member_is_not_replaced_through_itself_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    def members(client):
        return {"members": [{"name": "n2", "peer": "10.0.0.2:8401", "client_url": client.endpoints[0]}]}

    monkeypatch.setattr("raftkv.client.SyncClient.cluster", members)
    with node() as fake:
        result = run_against(fake, "member", "replace", "n2", "--yes")
    assert (result.exit_code, "give another member" in result.stderr, fake.requests) == (2, True, [])


def test_unfinished_replacement_explains_how_to_resume() -> None:
    removed = {"before": {}, "after": {}, "dry_run": False}
    with node(
        Reply(200, json.dumps({"members": MEMBERS}).encode()),
        Reply(200, json.dumps(removed).encode()),
        problem(503, "draining"),
    ) as fake:
        result = run_against(fake, "member", "replace", "n2", "--yes", "--by", "n4")
    assert result.exit_code == 5
    next_command = (
        "raftkv member add n4 --peer 10.0.0.2:8401 --client-url http://10.0.0.2:8400 --auto-promote"
    )
    assert next_command in result.stderr


@pytest.mark.usefixtures("terminal")
def test_snapshot_id_is_never_wrapped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    name = "0000000000000008-00000003-r7-20261123T171834.724Z-1f0c2a77"
    with node(Reply(200, json.dumps({"snapshots": [{"id": name, "keys": 3}]}).encode())) as fake:
        result = run_against(fake, "snapshot", "list")
    assert any(line.startswith(f"{name}  ") for line in result.stdout.splitlines())


def test_values_come_from_the_argument_a_file_or_stdin(tmp_path: Path) -> None:
    (tmp_path / "value").write_bytes(b"\x00from file")
    with node(written()) as fake:
        for text, stdin in (
            ("plain", None),
            (f"@{tmp_path}/value", None),
            ("-", b"\xff stdin"),
            ("@@at", None),
        ):
            assert run_against(fake, "kv", "put", "k", text, stdin=stdin).exit_code == 0
        assert [request.body for request in fake.requests] == [
            b"plain",
            b"\x00from file",
            b"\xff stdin",
            b"@at",
        ]
        missing = run_against(fake, "kv", "put", "k", "@/nowhere/at/all")
    assert missing.exit_code == 2
    assert "No such file" in missing.stderr


def test_put_reports_its_result_as_text_and_json() -> None:
    with node(written(57)) as fake:
        assert run_against(fake, "kv", "put", "k", "v").stdout == "revision 57  created true\n"
        result = run_against(fake, "kv", "put", "k", "v", "-o", "json")
    assert json.loads(result.stdout) == {"revision": 57, "created": True}


@pytest.mark.parametrize(
    "arguments",
    [
        ("put", "k", "v", "--if-absent", "--if-exists"),
        ("put", "k"),
        ("put", "k", "v", "--timeout", "0"),
        ("put", "k", "v", "--endpoints", "ftp://h"),
        ("del",),
        ("del", "k", "--prefix", "p"),
        ("del", "--prefix", ""),
        ("del", "--prefix", "p", "--if-revision", "3"),
        ("cas", "k", "v"),
        ("cas", "k", "v", "--absent", "--revision", "1"),
        ("incr", "k", "many"),
        ("nothing",),
    ],
)
def test_usage_error_exits_2_and_sends_nothing(arguments: tuple[str, ...]) -> None:
    with node(written()) as fake:
        endpoints = () if "--endpoints" in arguments else ("--endpoints", fake.url)
        result = run("kv", *arguments, *endpoints)
        assert result.exit_code == 2
        assert fake.requests == []


@pytest.mark.parametrize(
    "words",
    [
        ("put", "k", "v"),
        ("append", "k", "v"),
        ("cas", "k", "v", "--absent"),
        ("cas", "k", "v", "--expected", "u"),
        ("del", "k"),
        ("del", "--prefix", "k", "--yes"),
        ("incr", "k"),
        ("touch", "k", "--no-ttl"),
        ("txn", "-"),
    ],
    ids=" ".join,
)
def test_write_can_be_conditional_on_holding_a_lock(
    words: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKV_LOCK_TOKEN", "57")
    with node(problem(412, "lock_lost")) as fake:
        result = run_against(
            fake, "kv", *words, "--lock", "jobs", stdin=b'{"success": [{"delete": {"key": "k"}}]}'
        )
        assert "lock=jobs&token=57" in fake.requests[0].target
        monkeypatch.delenv("RAFTKV_LOCK_TOKEN")
        assert run_against(fake, "kv", *words, "--lock", "jobs", stdin=b"{}").exit_code == 2
        assert len(fake.requests) == 1
    assert (result.exit_code, "lock_lost" in result.stderr) == (4, True)


@pytest.mark.parametrize(("lock", "token"), [("outer", 57), ("job", 58)])
def test_a_write_under_a_job_has_the_token_of_the_lock_that_it_names(monkeypatch, lock, token) -> None:
    for name, value in {"LOCK_TOKEN": "57", "JOB_LOCK": "job", "JOB_TOKEN": "58"}.items():
        monkeypatch.setenv(f"RAFTKV_{name}", value)
    with node(written()) as fake:
        assert run_against(fake, "kv", "put", "k", "v", "--lock", lock).exit_code == 0
    assert f"lock={lock}&token={token}" in fake.requests[0].target


@pytest.mark.parametrize("words", [("backup", "create", ""), ("kv", "del", "k", "--context", "")])
def test_an_unset_variable_selects_neither_the_working_directory_nor_the_current_context(words) -> None:
    with node() as fake:
        result = run_against(fake, *words)
    assert (result.exit_code, "must not be empty" in result.stderr, fake.requests) == (2, True, [])


def test_a_ttl_is_removed_only_by_name_even_on_a_node_of_the_previous_release() -> None:
    unknown = {"status": 400, "code": "bad_request", "detail": "query parameter 'no_ttl': unknown parameter"}
    with node(Reply(400, json.dumps(unknown | {"outcome": "not_applied"}).encode()), written()) as fake:
        bare = run_against(fake, "kv", "touch", "k")
        assert (bare.exit_code, "--no-ttl" in bare.stderr, fake.requests) == (2, True, [])
        assert run_against(fake, "kv", "touch", "k", "--no-ttl").exit_code == 0
    assert [each.target.partition("?")[2] for each in fake.requests] == ["op=touch&no_ttl=true", "op=touch"]


def test_key_can_be_written_with_a_ttl() -> None:
    with node(written()) as fake:
        for words in (("put", "k", "v"), ("touch", "k")):
            assert run_against(fake, "kv", *words, "--ttl", "30").exit_code == 0
            assert run_against(fake, "kv", *words, "--lease", "6d2f").exit_code == 0
        paths = [request.target.partition("?")[2] for request in fake.requests]
    assert paths == ["ttl=30.000s", "lease=6d2f", "op=touch&ttl=30.000s", "op=touch&lease=6d2f"]


def test_leaderless_election_is_not_reported_as_a_cluster_outage() -> None:
    with node(Reply(200, b'{"value": null}')) as fake:
        result = run_against(fake, "elect", "db", "--show")
    assert (result.exit_code, result.stderr) == (3, "raftkv: db has no leader\n")


def test_token_is_never_permanent_by_accident() -> None:
    with node(written()) as fake:
        result = run_against(fake, "token", "create", "ci", "--read", "a/", "--expires-in", "0d")
    assert (result.exit_code, fake.requests) == (2, [])


@pytest.mark.parametrize("options", [("--read", "", "--yes"), ("--write", "a/"), ("--admin", "a/")])
def test_a_grant_that_is_narrow_or_meant_needs_no_terminal(options: tuple[str, ...]) -> None:
    with node(written()) as fake:
        result = run_against(fake, "role", "set", "ci", *options)
    assert (result.exit_code, [request.method for request in fake.requests]) == (0, ["PUT"])


@pytest.mark.parametrize(
    ("words", "parameters"),
    [
        (
            "elect db node-a -- ./run --fast",
            {"name": "db", "value": "node-a", "command": ("./run", "--fast")},
        ),
        ("elect db -- ./run --fast", {"name": "db", "value": None, "command": ("./run", "--fast")}),
        ("lock backup --wait 0 -- ./run", {"name": "backup", "wait_s": 0, "command": ("./run",)}),
        ("lock backup ./run", {"name": "backup", "command": ("./run",)}),
    ],
)
def test_arguments_after_two_dashes_are_the_command(words: str, parameters: dict[str, object]) -> None:
    name, *rest = words.split()
    command = cli.get_command(click.Context(cli), name)
    assert command is not None
    with command.make_context(name, rest) as context:
        assert parameters.items() <= context.params.items()


@pytest.mark.needs("linux")
@pytest.mark.slow
def test_full_disk_is_reported_in_one_line() -> None:
    with open("/dev/full", "wb") as full:
        result = subprocess.run(
            [sys.executable, "-m", "raftkv", "token", "generate"],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
        )
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert "No space left on device" in line


@pytest.mark.slow
def test_a_closed_stdout_behaves_like_dev_null() -> None:
    with node(Reply(200, b"v", {"ETag": '"3"'})) as fake:
        result = subprocess.run(
            ["/bin/sh", "-c", 'exec "$0" -m raftkv kv get k >&- <&-', sys.executable],
            env={**os.environ, "RAFTKV_ENDPOINTS": fake.url},
            stderr=subprocess.PIPE,
            text=True,
        )
    assert (result.returncode, result.stderr) == (0, "")


def test_endpoints_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with node(written()) as fake:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", fake.url)
        assert run("kv", "put", "k", "v").exit_code == 0


def test_cas_compares_the_value_and_exits_4_on_mismatch() -> None:
    mismatch = Reply(200, b'{"succeeded": false, "revision": 7, "responses": []}')
    match = Reply(200, b'{"succeeded": true, "revision": 8, "responses": [{}]}')
    with node(mismatch, match, written(9, 200)) as fake:
        assert run_against(fake, "kv", "cas", "k", "new", "--expected", "old").exit_code == 4
        assert run_against(fake, "kv", "cas", "k", "new", "--expected", "old").exit_code == 0
        assert run_against(fake, "kv", "cas", "k", "new", "--absent").exit_code == 0
        assert json.loads(fake.requests[0].body) == {
            "compare": [{"key": "k", "target": "value", "op": "==", "value": "old"}],
            "success": [{"put": {"key": "k", "value": "new"}}],
            "failure": [],
        }
        assert fake.requests[2].target == "/v1/kv/k?if_revision=0"


def test_prefix_delete_repeats_until_nothing_is_left() -> None:
    more = Reply(200, b'{"revision": 3, "deleted": 10000, "more": true}')
    last = Reply(200, b'{"revision": 4, "deleted": 5, "more": false}')
    with node(more, last) as fake:
        result = run_against(fake, "kv", "del", "--prefix", "tmp/", "--yes")
    assert result.stdout == "revision 4  deleted 10005\n"
    assert fake.requests[0].target == "/v1/kv?prefix=tmp%2F"
    with node(more, problem(503, "draining")) as fake:
        assert (
            "10000 keys were deleted before that" in run_against(fake, "kv", "del", "--all", "--yes").stderr
        )


def test_incr_prints_the_sum() -> None:
    with node(Reply(200, b'{"revision": 3, "value": -2}')) as fake:
        assert run_against(fake, "kv", "incr", "k", "--", "-3").exit_code == 2  # the options came after --
        result = run("kv", "incr", "--endpoints", fake.url, "k", "--", "-3")
    assert result.stdout == "-2\n"
    assert fake.requests[0].target == "/v1/kv/k?op=incr&by=-3"


def test_list_is_plain_without_a_terminal_and_json_on_request() -> None:
    items = [
        {
            "key": "a",
            "value": "one\ntwo",
            "content_type": "t",
            "create_revision": 1,
            "mod_revision": 2,
            "version": 2,
        },
        {
            "key": "b",
            "base64": "AP8=",
            "content_type": "t",
            "create_revision": 3,
            "mod_revision": 3,
            "version": 1,
        },
    ]
    with node(Reply(200, json.dumps({"items": items, "next_cursor": None}).encode())) as fake:
        plain = run_against(fake, "kv", "list", "--prefix", "a/b")
        assert plain.stdout.splitlines() == [
            "key\trevision\tversion\tbytes\tvalue",
            "a\t2\t2\t7\tone\\ntwo",
            "b\t3\t1\t2\t\\u0000\\xff",
        ]
        assert "prefix=a%2Fb" in fake.requests[0].target
        as_json = run_against(fake, "kv", "list", "-o", "json")
    assert [json.loads(line) for line in as_json.stdout.splitlines()] == items


def test_preview_is_one_short_line() -> None:
    assert preview(b"x" * 1000) == "x" * 59 + "…"
    assert preview("ü".encode() * 1000) == "ü" * 59 + "…"
    assert preview(b"\x80") == "<1 bytes>"
    assert preview(None) == ""


def test_txn_takes_a_document_and_exits_4_if_nothing_was_written() -> None:
    mismatch = Reply(200, b'{"succeeded": false, "revision": 7, "responses": []}')
    with node(mismatch) as fake:
        document = b'{"compare": [{"key": "k", "target": "version", "op": "<", "value": 3}]}'
        assert run_against(fake, "kv", "txn", "-", stdin=document).exit_code == 4
        other = b'{"compare": [], "failure": [{"delete": {"key": "k"}}]}'
        assert run_against(fake, "kv", "txn", "-", stdin=other).exit_code == 0
        for malformed in (b"{", b"[]", b'{"sucess": []}'):
            result = run_against(fake, "kv", "txn", "-", stdin=malformed)
            assert result.exit_code == 2
        assert "sucess" in result.stderr


def test_import_reports_the_malformed_line() -> None:
    with node(written()) as fake:
        result = run_against(fake, "kv", "import", "-", stdin=b'\n{"key": 3, "value": ""}\n')
    assert result.exit_code == 2
    assert "failed after 0 lines were written: line 2" in result.stderr


@pytest.mark.slow
def test_failed_import_exits_while_its_source_is_idle() -> None:
    """The other end of the pipe stays open and sends nothing more."""
    with node(problem(401, "unauthenticated")) as fake:
        importing = subprocess.Popen(
            [sys.executable, "-m", "raftkv", "kv", "import", "-", "--endpoints", fake.url],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert importing.stdin is not None
        importing.stdin.write(b'{"key": "k", "value": "v"}\n')
        importing.stdin.flush()
        try:
            assert importing.wait(120) == 2
        finally:
            importing.kill()
            importing.communicate()


def test_empty_import_succeeds() -> None:
    with node(written()) as fake:
        result = run_against(fake, "kv", "import", "-", stdin=b'{"_end":true,"count":0}\n')
    assert result.exit_code == 0
    assert result.stdout.startswith("0 written")


def exported() -> tuple[bytes, bytes]:
    lines = b'{"key":"a","value":"1","content_type":"t","create_revision":1,"mod_revision":1,"version":1}\n'
    end = {"_end": True, "count": 1, "revision": 1, "sha256": hashlib.sha256(lines).hexdigest()}
    return lines, json.dumps(end, separators=(",", ":")).encode() + b"\n"


def test_export_writes_the_items_and_a_trailer(tmp_path: Path) -> None:
    lines, end = exported()
    with node(Reply(200, lines + end)) as fake:
        assert run_against(fake, "kv", "export", "--no-end").stdout_bytes == lines
        first, last = run_against(fake, "kv", "export").stdout_bytes.splitlines(keepends=True)
        assert json.loads(first) == json.loads(lines) | {"op": "put"}
        assert json.loads(last) == json.loads(end) | {"sha256": hashlib.sha256(first).hexdigest()}
        assert run_against(fake, "kv", "export", "--file", str(tmp_path / "out")).exit_code == 0
    assert (tmp_path / "out").read_bytes() == first + last
    assert [path.name for path in tmp_path.iterdir()] == ["out"]


def test_an_export_to_a_dash_goes_to_stdout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    lines, end = exported()
    with node(Reply(200, lines + end)) as fake:
        assert run_against(fake, "kv", "export", "--file", "-", "--no-end").stdout_bytes == lines
    assert list(tmp_path.iterdir()) == []


def test_an_export_leaves_nothing_on_a_full_disk(tmp_path: Path) -> None:
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    with node(Reply(200, b"".join(exported()))) as fake:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1, before[1]))
        try:
            with pytest.raises(OSError, match="File too large"):
                run_against(fake, "kv", "export", "--file", str(tmp_path / "items"))
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert list(tmp_path.iterdir()) == []


def test_truncated_export_leaves_the_file_unchanged(tmp_path: Path) -> None:
    lines, _ = exported()
    (tmp_path / "out").write_bytes(b"the last good one")
    with node(Reply(200, lines)) as fake:
        result = run_against(fake, "kv", "export", "--file", str(tmp_path / "out"))
    assert result.exit_code == 1
    assert "stream_cut" in result.stderr
    assert (tmp_path / "out").read_bytes() == b"the last good one"
    assert [path.name for path in tmp_path.iterdir()] == ["out"]


def test_status_shows_every_node_and_exits_5_if_none_responds() -> None:
    leader_status = single_node_status(commit_index=9, applied_index=9, keys=2)
    with node(Reply(200, json.dumps(leader_status).encode())) as fake:
        url = fake.url
        result = run_against(fake, "status")
        assert result.exit_code == 0
        assert result.stdout.splitlines()[1] == f"{url}\tn1\tleader\tn1\t3\t9\t9\t5\t2\t10"
        assert "build: interpreted\n" in result.stderr
        document = json.loads(run_against(fake, "status", "-o", "json").stdout)
        assert document["nodes"][0]["leader"] == "n1"
    result = run("status", "--endpoints", url, "--timeout", "0.2")
    assert result.exit_code == 5
    assert "unreachable" in result.stdout
    assert f"{url} can't be reached: unreachable: GET {url}: connection refused" in result.stderr
    assert "RAFTKV_ENDPOINTS" in result.stderr


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(("width", "tables"), [(200, 1), (80, 2), (50, 3)])
def test_status_fits_the_terminal_and_leaves_nothing_out(
    width: int, tables: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    numbers = {"term": 3, "commit_index": 90000002, "applied_index": 90000001, "revision": 80000000}
    numbers |= {"keys": 1000000, "bytes": 2000000000}
    with node(Reply(200, json.dumps(single_node_status(**numbers)).encode())) as fake:
        url = fake.url
        result = run_against(fake, "status")
    lines = result.stdout.splitlines()
    assert max(map(len, lines)) <= width
    assert sum("name" in line for line in lines) == tables
    assert {url, *map(str, numbers.values())} <= set(result.stdout.split())
    assert max(map(len, result.stderr.splitlines())) <= max(width, 80)


def test_the_example_of_serve_has_valid_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Only the settings are loaded, because the addresses belong to other machines.
    monkeypatch.setattr("cluster.commands.setup.serve._check", lambda config, storage: 0)
    (tmp_path / "secret").write_text("0123456789abcdef")
    (tmp_path / "admin-token").write_text(run("token", "generate").stdout)
    example = run("serve", "--help").stdout.partition("  raftkv serve --name")[2].partition("\n\n")[0]
    words = example.replace("\\", "").replace("/etc/raftkv", str(tmp_path)).split()
    result = run("serve", "--check", "--name", *words)
    assert result.exit_code == 0, result.stderr


def test_settings_can_be_checked_without_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_SECRET", "0123456789abcdef")
    words = ["serve", "--check", "--name", "n1", "--data-dir", "/nowhere", "--member", "n1=h:1,http://h:2"]
    assert run(*words).exit_code == 0
    refused = run(*words, "--election-timeout-ms-min", "5000")
    assert refused.exit_code == 2
    assert "(1000) must be greater than" in refused.stderr
    refused = run(*words, "--tls-cert", "/nowhere.pem", "--tls-key", "/nowhere.key")
    assert (refused.exit_code, refused.stdout) == (2, "")
    assert "--tls-cert /nowhere.pem: cannot be read" in refused.stderr


def test_a_store_that_is_down_has_its_own_exit_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTKV_SECRET", "0123456789abcdef")
    (tmp_path / "file").touch()
    words = ["serve", "--check-storage", "--name=n1", "--member=n1=h:1,http://h:2"]
    up, down = (f"--snapshots={path.as_uri()}" for path in (tmp_path, tmp_path / "file" / "store"))
    assert run(*words, f"--data-dir={tmp_path}/data", up).exit_code == 0
    assert run(*words, f"--data-dir={tmp_path}/data", down).exit_code == 5
    assert run(*words, f"--data-dir={tmp_path}/file/data", down).exit_code == 2
    monkeypatch.setitem(sys.modules, "rados", None)
    assert run(*words, f"--data-dir={tmp_path}/data", "--snapshots=rados://pool/space").exit_code == 2


def test_a_full_store_does_not_hold_up_new_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(*_: object) -> None:
        raise StoreUnavailable("the store is full", reason="full")

    monkeypatch.setenv("RAFTKV_SECRET", "0123456789abcdef")
    monkeypatch.setattr("raftkv.backup.buckets.directory.DirectoryBucket.write", write)
    words = ["serve", "--check-storage", "--name=n1", "--member=n1=h:1,http://h:2"]
    checked = run(*words, f"--data-dir={tmp_path}/data", f"--snapshots={tmp_path.as_uri()}")
    assert (checked.exit_code, "warning: the store is full" in checked.stderr) == (0, True)
    examined = run("doctor", f"--data-dir={tmp_path}", f"--snapshots={tmp_path.as_uri()}")
    assert (examined.exit_code, "store: space" in examined.stdout) == (1, True), examined.output


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has an OOM score")
@pytest.mark.parametrize("words", [["backup", "verify", "--help"], ["doctor", "--data-dir=."]])
def test_a_command_is_killed_before_the_node_beside_it(words, tmp_path: Path) -> None:
    program = (
        "import atexit; from cluster.cli import cli; "
        "atexit.register(lambda: print(open('/proc/self/oom_score_adj').read())); cli()"
    )
    done = subprocess.run([sys.executable, "-c", program, *words], cwd=tmp_path, capture_output=True)
    assert done.stdout.split()[-1] == b"1000"


def test_serve_explains_an_invalid_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFTKV_SECRET", raising=False)
    result = run("serve", "--name", "n1", "--data-dir", "/d", "--member", "n1=h:1,http://h:2")
    assert result.exit_code == 2
    assert result.stderr.startswith("raftkv serve: --secret-file is not set")
    result = run("serve", "--name", "n1", "--data-dir", "/d", "--member", "n1=h:1")
    assert "--member" in result.stderr
    assert result.exit_code == 2


def test_probe_does_not_blame_the_node_for_an_unusable_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTKV_TLS_CERT", str(tmp_path / "missing.pem"))
    with node(Reply(200, b"ok")) as fake:
        monkeypatch.setenv("RAFTKV_API", fake.url.removeprefix("http://"))
        result = run("probe", "livez")
    assert result.exit_code == 1
    assert result.stderr.startswith("raftkv: the node was not probed: RAFTKV_TLS_CERT")


@pytest.mark.parametrize("command", ["status", "member list"])
@pytest.mark.parametrize(("options", "expected_s"), [("", 2), ("--timeout 1", 1), ("--timeout 15", 15)])
def test_a_node_gets_as_long_for_its_status_as_the_user_asks(
    command: str, options: str, expected_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts = []
    request_status = Client.status

    async def status(client: Client, url: str, *, timeout_s: float) -> object:
        timeouts.append(timeout_s)
        return await request_status(client, url, timeout_s=timeout_s)

    monkeypatch.setattr(Client, "status", status)
    with node(Reply(404, b"")) as fake:
        run(*command.split(), *options.split(), "--endpoints", fake.url)
    assert timeouts == [expected_s]


@pytest.mark.parametrize(
    ("words", "hints"), [(["list"], True), (["list", "true"], False), (["lists"], False)]
)
def test_lock_list_says_that_it_takes_a_lock(words: list[str], hints: bool) -> None:
    with node(problem(403, "forbidden")) as fake:
        result = run("lock", "--endpoints", fake.url, *words)
    assert ("raftkv kv list NAME/" in result.stderr) == hints
