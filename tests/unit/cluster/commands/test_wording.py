"""A terminal gets plain sentences, while pipes and JSON keep what scripts parse."""

import json

import pytest

from cluster.commands.backups.status import _print_spans
from cluster.commands.wording import quota_amount
from cluster.diagnosis.cluster_checks import NO_BACKUPS
from raftkv.raft.health.records import MemberRecord
from raftkv.raft.health.verdict import judge
from raftkv.system.phrases import counted
from tests.documentation.examples import output_matches
from tests.unit.cluster.commands.running import node, run, run_against
from tests.unit.cluster.commands.terminal import on_terminal
from tests.unit.cluster.statuses import single_node_status
from tests.unit.fake_node import Reply, problem


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (counted(1, "key is", "keys are"), "1 key is"),
        (counted(0, "key"), "0 keys"),
        (quota_amount(1, "watches"), "1 watch"),
        (quota_amount(2, "watches"), "2 watches"),
        (quota_amount(2048, "bytes"), "2.0 KiB"),
    ],
)
def test_counts_and_sizes_are_readable(text, expected):
    assert text == expected


@pytest.mark.parametrize(
    ("voters", "ending"),
    [(1, "the next failure stops it"), (3, "tolerates 1 failure"), (5, "tolerates 2 failures")],
)
def test_the_verdict_says_what_the_cluster_tolerates(voters, ending):
    members = [MemberRecord(f"n{number}", unreached=()) for number in range(voters)]
    assert judge(members, [], leader="n0", term=1).summary.endswith(ending)


@pytest.mark.parametrize(
    ("line", "status", "piped", "shown"),
    [
        ("put Key v", 201, "revision 3  created true", "created Key (revision 3)"),
        ("put Key v", 200, "revision 3  created false", "updated Key (revision 3)"),
        ("del Key", 200, "revision 3  deleted 1", "deleted 1 key (revision 3)"),
    ],
)
def test_a_write_is_a_sentence_only_on_a_terminal(line, status, piped, shown):
    with node(Reply(status, b'{"revision": 3, "deleted": 1}')) as fake:
        assert run_against(fake, *line.split()).stdout == piped + "\n"
        assert on_terminal(run_against, fake, *line.split()).stdout == shown + "\n"
        assert json.loads(on_terminal(run_against, fake, *line.split(), "-o", "json").stdout)["revision"] == 3
    assert output_matches(shown, piped)  # The manual shows the one, and its test gets the other.
    assert not output_matches(shown.replace("3", "4"), piped)


@pytest.mark.parametrize(("line", "code"), [("status", 5), ("member list", 5), ("cluster health", 2)])
def test_a_cluster_that_needs_a_token_is_not_called_down(line, code):
    with node(problem(401, "unauthenticated")) as fake:
        piped, shown = run_against(fake, *line.split()), on_terminal(run_against, fake, *line.split())
    assert (shown.stdout, "\trole\t" in piped.stdout) == ("", True)
    assert "unreachable" not in piped.stdout
    for result in (piped, shown):
        assert (result.exit_code, "--token-file" in result.stderr, "down" in result.stderr) == (
            code,
            True,
            False,
        )
    assert "down: " in on_terminal(run_against, fake, *line.split()).output  # The node has stopped.


def test_only_a_terminal_gets_a_hint():
    with node(problem(404, "key_not_found")) as fake:
        assert "raftkv kv list" not in run_against(fake, "get", "k").stderr
        assert "raftkv kv list" in on_terminal(run_against, fake, "get", "k").stderr


def test_a_watch_of_what_looks_like_a_prefix_says_so(monkeypatch):
    monkeypatch.setattr("raftkv.client.SyncClient.watch", lambda *_, **__: [])
    assert "--prefix 'my app/'" in on_terminal(run, "watch", "my app/").stderr
    for quiet in (run("watch", "app/"), on_terminal(run, "watch", "app")):
        assert (quiet.exit_code, quiet.output) == (0, "")


def test_a_taken_lock_names_its_holder():
    body = b'{"code": "lock_held", "outcome": "not_applied", "holder": "worker-7"}'
    with node(Reply(409, body, {"Content-Type": "application/problem+json"})) as fake:
        result = on_terminal(run_against, fake, "lock", "nightly", "--wait", "0")
    assert (result.exit_code, "held by worker-7" in result.stderr) == (4, True)


def test_the_doctor_notes_the_lack_of_backups(monkeypatch):
    monkeypatch.setattr("cluster.commands.diagnosis.doctor._checks", lambda *_: [NO_BACKUPS])
    assert run("doctor").stdout.split() == ["ok", "backup", "off"]
    assert "--snapshots" in run("doctor").stderr
    shown = on_terminal(run, "doctor")
    assert (shown.exit_code, shown.stdout.split()[0], "--snapshots" in shown.stdout) == (0, "note", True)


@pytest.mark.parametrize("archive", [None, {"store": "s3://kv"}])
def test_a_snapshot_without_a_backup_store_is_called_local(archive):
    documents = ({"state": "done", "result": {"id": "s9"}}, {"archive": archive})
    with node(*(Reply(200, json.dumps(each).encode()) for each in documents)) as fake:
        result = run_against(fake, "snapshot", "create")
    assert (result.exit_code, "backup create" in result.stderr) == (0, archive is None)


def test_serve_names_all_that_is_missing(monkeypatch):
    monkeypatch.delenv("RAFTKV_SECRET", raising=False)
    result = run("serve")
    assert result.exit_code == 2
    assert all(
        f"--{flag} is not set" in result.stderr for flag in ("name", "data-dir", "member", "secret-file")
    )
    assert "raftkv up" in result.stderr


def test_status_groups_alarms_only_on_a_terminal():
    alarms = [{"name": name, "detail": "s3://kv: gone"} for name in ("archive_failing", "mirror_failing")]
    status = single_node_status(alarms=alarms, archive={"store": "s3://kv"})
    with node(Reply(200, json.dumps(status).encode())) as fake:
        assert "problem: n1 raises mirror_failing: s3://kv: gone" in run_against(fake, "status").stderr
        shown = on_terminal(run_against, fake, "status").stderr
    assert "problem: the backup store is failing\n  n1: s3://kv: gone" in shown
    assert shown.count("gone") == 1


def test_a_handover_does_not_prompt_a_script_that_has_a_terminal():
    move = {"id": "a" * 16, "name": "ci", "ends_with": None, "expires": None}
    move |= {"withdrawn": [], "rate": 0, "previous_rate": 5}
    body = {"revision": 3, "count": 1, "to": "c" * 16, "tokens": [move]}
    with node(Reply(200, json.dumps(body).encode())) as fake:
        result = on_terminal(run_against, fake, "token", "hand-over", "b" * 16, "c" * 16)
    assert result.exit_code == 0, result.output
    assert "no longer be revoked" in result.stderr
    assert "rate limit changes from 5 to none" in result.stderr


@pytest.mark.parametrize(
    ("time", "revision", "shown"),
    [("-", 1, "the creation of the cluster"), ("-", 5, "unknown"), ("noon", 1, "noon")],
)
def test_a_backup_of_the_whole_log_has_a_known_start(time, revision, shown, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    _print_spans([(time, "midnight", revision, 9)])
    assert f"from {shown} to midnight" in capsys.readouterr().out
