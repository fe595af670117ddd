"""Each bulk command prints a command that reverses its own writes, and nobody else's."""

from __future__ import annotations

import itertools
import json
import os
import secrets
import shlex
import signal
import subprocess
import sys
import threading
from random import Random

import pytest

from cluster.commands.keys import interrupts
from cluster.commands.keys.undo_command import UndoReport
from raftkv.client import SyncClient
from raftkv.embedded import Node
from tests.cluster.commands import run_text
from tests.commands.reverts import compact, state, suggestion
from tests.support.seeds import seeds
from tests.support.waiting import TEST_HANG_S
from tests.unit.cluster.commands.terminal import on_terminal

KEYS = [f"{folder}/{name}" for folder in "ab" for name in ("0", "1", "2", "3", "4/x", "it's\n", "\udcff")]
LARGE = b"x" * 5000


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    return tmp_path_factory.mktemp("store").as_uri()


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory, store):
    limits = {"transaction_operations_max": 8, "delete_keys_max": 3, "value_bytes_max": 4096}
    with Node(
        data_dir=tmp_path_factory.mktemp("node"), snapshots=store, values_in_store=True, **limits
    ) as node:
        yield node


@pytest.fixture
def client(shared_node, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", shared_node.url)
    run_text("kv", "del", "--all", "--yes")
    return shared_node.client


def undo_of(*words: str) -> list[str]:
    return suggestion(on_terminal(run_text, "kv", *words).stderr)


def fill(client, count: int, **options) -> dict[str, tuple]:
    for number in range(count):
        client.put(f"a/{number}", str(number), **options)
    return state(client)


def write_randomly(client, random: Random, count: int, ttls=(None,)) -> set[str]:
    """Returns the keys that it wrote. Values repeat, so some writes leave the content as it was."""
    written = set()
    for key in random.choices(KEYS, k=count):
        if random.random() < 0.7:
            client.put(
                key,
                random.choice([b"", b"1", b"\xff"] * 4 + [LARGE]),
                content_type=random.choice([None, "a/b"]),
                ttl_s=random.choice(ttls),
            )
        elif not client.delete(key).deleted:
            continue
        written.add(key)
    return written


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(5))
@pytest.mark.parametrize(
    "command",
    [
        "cp --prefix a/ b/ --overwrite",
        "mv --prefix a/ b/ --overwrite",
        "mv --prefix a/ b/ --skip-existing",
        "mv --into b/ a/first a/second",
        "del --prefix a/ --yes",
        "import {file} --prefix a/",
        "import {file} --prefix a/ --partial",
        "import {file} --prefix a/ --prune --yes --force",
        "revert --all --to-revision {revision} --yes",
    ],
)
def test_an_undo_restores_exactly_the_keys_that_nobody_else_wrote(
    client, monkeypatch, tmp_path, command, seed
) -> None:
    random, file = Random(f"{command} {seed}"), tmp_path / "in.json"
    write_randomly(client, random, random.randrange(12))
    revision = client.put("a/first", "1").revision
    client.put("a/second", "2")
    write_randomly(client, random, random.randrange(24), ttls=(None, 1000))
    values = {str(name): random.choice(["", "1", "2"]) for name in range(random.randrange(12))}
    file.write_text(json.dumps(values | {"new": "1"}))
    before, others, record = state(client), set(), UndoReport.__call__

    def interleave(report: UndoReport, revision: int) -> None:
        record(report, revision)
        if random.random() < 0.5:
            others.add(key := f"b/other{random.randrange(3)}")
            other_client.put(key, random.choice(["", "1"]))

    with monkeypatch.context() as patch, SyncClient(client.endpoints, timeout_s=100) as other_client:
        patch.setattr(UndoReport, "__call__", interleave)
        undo = undo_of(*command.format(file=file, revision=revision).split())
    written = state(client)
    others |= write_randomly(client, random, random.randrange(10))
    meanwhile = state(client)
    theirs = [item for item in client.list() if item.key in others]

    moved = {key: f"b/{key[2:]}" for key in before.keys() - written.keys() if command.startswith("mv")}
    # A TTL ends with its last key.
    leases = {None} | {lease for _, _, lease in meanwhile.values()}
    expired = {key for key, (_, _, lease) in before.items() if lease not in leases}
    reverted = {key for key in written.keys() - others - expired if written[key] != before.get(key)}
    taken = {key for key in others & moved.keys() if meanwhile.get(key, ())[:2] != before[key][:2]}
    if any(moved[key] in reverted for key in taken):
        assert (run_text(*undo).returncode, state(client)) == (2, meanwhile)
        undo.append("--force")
    assert run_text(*undo).returncode == 0
    assert [item for item in client.list() if item.key in others] == theirs
    after = state(client)
    assert {key for key in before | after if before.get(key) != after.get(key)} <= others | expired
    assert run_text(*undo).stdout.startswith("written 0")


def test_writes_between_the_steps_of_a_command_are_kept(client, monkeypatch, tmp_path) -> None:
    before = fill(client, 12)
    monkeypatch.setattr("cluster.commands.keys.copy._Report.written", lambda *_: client.put("b/other", "x"))
    monkeypatch.setattr("raftkv.client.copying.STEPS_IN_FLIGHT", 1)
    monkeypatch.setattr("cluster.commands.keys.undo_command.INLINE_CHARACTERS_MAX", 12)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    undo = undo_of("mv", "--prefix", "a/", "b/")
    assert undo[3].startswith("@")
    run_text(*undo)
    assert state(client).keys() == {*before, "b/other"}


def test_an_imported_line_that_wrote_nothing_is_not_undone(client, tmp_path) -> None:
    before = fill(client, 1)
    (tmp_path / "in").write_text(
        '{"op":"delete","key":"n"}\n{"op":"get","key":"a/0"}\n' + '{"op":"incr","key":"n"}\n' * 2
    )
    run_text(*undo_of("import", str(tmp_path / "in")))
    assert state(client) == before


@pytest.mark.parametrize("count", [1, 5])
@pytest.mark.parametrize("command", ["cp", "mv"])
def test_keys_with_a_ttl_are_undone_too(client, command, count) -> None:
    before = fill(client, count, ttl_s=1000)
    assert run_text(*undo_of(command, "--prefix", "a/", "b/")).returncode == 0
    assert state(client) == before


def test_skipped_keys_are_listed_and_counted(client) -> None:
    fill(client, 3)
    revision = client.put("a/session", "", ttl_s=1000).revision
    undo = undo_of("del", "--prefix", "a/", "--yes")
    for key in ("a/0", "a/1", "a/unrelated"):
        client.put(key, "theirs")
    client.delete("a/1")
    done = run_text(*undo)
    assert done.stdout == "written 1  left_alone 3  refused 0\n"
    assert all(f"a/{name}: left alone" in done.stderr for name in ("0", "1", "session"))
    done = run_text("kv", "revert", "--prefix=a/", "--only-missing", "--yes", f"--to-revision={revision}")
    assert (done.returncode, done.stdout) == (0, "written 1  left_alone 1  refused 0\n")
    assert "a/0: left alone" in done.stderr


def test_an_undo_can_be_undone_until_it_is_compacted(client) -> None:
    fill(client, 2)
    undo = undo_of("mv", "--", "a/0", "-b")
    moved = state(client)
    run_text(*undo_of("revert", "--yes", *undo[2:]))
    compact(client)
    late = run_text(*undo)
    assert (late.returncode, "--dry-run" in suggestion(late.stderr), state(client)) == (3, True, moved)


@pytest.mark.parametrize("revisions", ["", "0", "5-3", "1,,2", "x", "2-99999999", "@missing"])
def test_invalid_revisions_are_rejected(client, revisions) -> None:
    assert run_text("kv", "revert", "--all", "--undo", revisions).returncode == 2


@pytest.mark.parametrize("keys", ["b/0", "--prefix=b/", "--all"])
def test_the_advice_undoes_both_sides_of_a_rename(client, keys) -> None:
    client.put("b/0", "overwritten")
    before = fill(client, 2)
    client.move("a/", "b/", prefix=True, existing="overwrite")
    run_text(*suggestion(run_text("kv", "revert", keys).stderr))
    assert state(client) == before


def test_the_advice_has_no_command_for_the_last_step_of_an_operation(client) -> None:
    fill(client, 10)
    client.copy("a/", "b/", prefix=True)
    client.put("old", LARGE)
    client.move("old", "new")
    for keys in ("--prefix=b/", "new"):
        advice = run_text("kv", "revert", keys).stderr
        assert ("--undo FIRST-LAST" in advice, "  raftkv" in advice) == (True, False)


@pytest.mark.slow
def test_sync_and_undo_need_only_the_grants_for_their_keys(tmp_path, monkeypatch) -> None:
    admin, file = f"rkv_{secrets.token_hex(8)}_{secrets.token_hex(32)}", tmp_path / "in.yaml"
    file.write_text("a: {x: 1}\nb: {y: 2}\n")
    with Node(data_dir=tmp_path / "node", auth="tokens", bootstrap_token=admin) as node:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)

        def sign_in(*roles: str) -> None:
            grants = [f"--{role}={prefix}" for role in roles for prefix in ("a/", "b/")]
            made = run_text("token", "create", roles[-1], *grants, "-o", "json", env={"RAFTKV_TOKEN": admin})
            monkeypatch.setenv("RAFTKV_TOKEN", json.loads(made.stdout)["token"])

        sign_in("read")
        sync = ("kv", "import", str(file), "--prefix=a/", "--prune", "--yes")
        assert (run_text(*sync).returncode, run_text(*sync, "--dry-run", "--exit-code").returncode) == (2, 4)
        sign_in("read", "write")
        undo = undo_of("import", str(file))
        run_text("kv", "mv", "a/x", "b/x")
        assert run_text(*undo_of("revert", "--yes", "b/x")).stdout.startswith("written 2")
        assert run_text(*undo).stdout.startswith("written 1  left_alone 1")


@pytest.mark.parametrize(
    ("module", "checks", "command"),
    [
        ("copy", 13, "mv --prefix a/ b/"),
        ("kv", 2, "del --prefix a/ --yes"),
        ("writing", 5, "revert --prefix a/ --to-revision {revision} --yes"),
        ("import_file", 5, "import {file}"),
    ],
)
def test_the_undo_after_ctrl_c_includes_the_writes_in_flight(
    client, monkeypatch, tmp_path, module, checks, command
) -> None:
    revision, calls, file = client.put("other", "").revision, itertools.count(), tmp_path / "in.json"
    file.write_text(json.dumps(dict.fromkeys("abcdefghij", "x")))
    before = fill(client, 12)

    def check() -> None:
        if next(calls) == checks:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            assert interrupts._interrupted.wait(TEST_HANG_S)
        interrupts.check_interrupt()

    monkeypatch.setattr(f"cluster.commands.keys.{module}.check_interrupt", check)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # Background jobs ignore the signal.
    try:
        done = on_terminal(run_text, "kv", *command.format(file=file, revision=revision).split())
    finally:
        signal.signal(signal.SIGINT, previous)
    assert (done.returncode, state(client) == before) == (1, False)
    run_text(*suggestion(done.stderr.removesuffix("Aborted!\n")))
    assert state(client) == before


@pytest.mark.parametrize("value", [b"small", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("overwrites", [False, True])
def test_one_side_of_a_named_move_is_undone_only_with_consent(client, value, overwrites) -> None:
    if overwrites:
        client.put("b/new", "stale")
    without = state(client)
    client.put("a/old", value)
    words = (*undo_of("mv", "a/old", "b/new", "--overwrite")[:-2], "--yes", "b/new")
    moved, refused = state(client), run_text(*words)
    assert (refused.returncode, "'a/old'" in refused.stderr, state(client)) == (2, True, moved)
    assert (run_text(*words, "--force").returncode, state(client)) == (0, without)


def test_the_sides_of_a_move_can_be_undone_one_after_the_other(client) -> None:
    before, words = fill(client, 5), undo_of("mv", "--prefix", "a/", "b/")[:5]
    assert [run_text(*words, "--prefix", side).returncode for side in ("a/", "b/")] == [0, 0]
    assert state(client) == before


@pytest.mark.parametrize("force", [(), ("--force",)])
def test_a_large_move_of_keys_with_a_ttl_onto_other_keys_is_undone(client, force) -> None:
    for number in range(6):
        client.put(f"b/{number}", "")
    before = fill(client, 6, ttl_s=1000)
    assert run_text(*undo_of("mv", "--prefix", "a/", "b/", "--overwrite"), *force).returncode == 0
    assert state(client) == before


def test_a_moved_value_stays_if_its_source_is_taken_during_the_undo(client, monkeypatch) -> None:
    before, words = fill(client, 6), undo_of("mv", "--prefix", "a/", "b/")
    monkeypatch.setattr(
        "cluster.commands.keys.reverting.confirm", lambda *_, yes: client.put("a/3", "theirs")
    )
    done = run_text(*words)
    assert (done.returncode, done.stdout) == (4, "written 10  left_alone 2  refused 0\n")
    assert (state(client).keys(), client.get("b/3").value) == ({*before, "b/3"}, b"3")


@pytest.mark.parametrize("count", [2, 6])
@pytest.mark.parametrize("names_move", [False, True])
def test_a_promotion_is_undone_completely_or_not_at_all(client, count, names_move) -> None:
    for number in range(count):
        client.put(f"b/{number}", "old")
    before, words = fill(client, count), undo_of("mv", "--prefix", "a/", "b/", "--overwrite")
    client.put("a/1", "staged")
    staged = state(client)
    for option in ("--dry-run", "--yes"):
        refused = run_text(*words, option)
        assert (refused.returncode, "--force" in refused.stderr, state(client)) == (2, True, staged)
    done = run_text(*words, "--force") if names_move else run_text(*words[:5], "--all")
    assert (done.returncode, state(client)) == (0, before | {"a/1": staged["a/1"]})


def test_a_move_needs_no_consent_if_its_source_has_the_value_again(client) -> None:
    before, words = fill(client, 2), undo_of("mv", "--prefix", "a/", "b/")
    client.put("a/1", "1")
    assert (run_text(*words).returncode, state(client)) == (0, before)


@pytest.mark.parametrize("names", [("a", "ab"), ("ab", "a"), ("--all", "-y")])
def test_a_move_between_awkward_names_is_undone_and_redone(client, names) -> None:
    for name in names:
        client.put(name, name)
    before, words = state(client), undo_of("mv", "--overwrite", "--", *names)
    moved, redo = state(client), suggestion(run_text(*words).stderr)
    assert state(client) == before
    assert (run_text(*redo).returncode, state(client)) == (0, moved)


@pytest.mark.parametrize("keys", ["maintenance", "--all"])
def test_equal_values_are_not_a_move(client, keys) -> None:
    client.put("maintenance", "false")
    client.put("tls", "true")
    sync = client.txn(success=[{"put": {"key": "maintenance", "value": "true"}}, {"delete": {"key": "tls"}}])
    client.put("tls", "required")
    done = run_text("kv", "revert", f"--undo={sync.revision}", "--yes", keys)
    assert (done.returncode, client.get("maintenance").value) == (0, b"false")


def test_the_undo_of_an_interrupted_move_spares_the_value_once_the_move_is_complete(client) -> None:
    client.put("a/0", LARGE)
    words = ("kv", "revert", "--all", f"--undo={client.copy('a/0', 'b/0').revision}", "--moved", "a/", "b/")
    assert run_text(*words, "--dry-run").returncode == 0
    client.move("a/0", "b/0")
    assert (run_text(*words).returncode, client.get("b/0").value) == (2, LARGE)


def test_a_move_is_undone_at_a_full_quota(client) -> None:
    for number in range(6):
        client.put(f"full/a/{number}", "x", ttl_s=1000)
    client.set_prefix_quota("full/", keys_max=6)
    before = state(client)
    assert run_text(*undo_of("mv", "--prefix", "full/a/", "full/b/")).returncode == 0
    assert state(client) == before


@pytest.mark.parametrize(
    "command",
    [
        "kv revert --undo {move}",
        "kv revert --to-revision {before}",
        "kv revert --to-revision {before} --force",
        "backup revert --to-revision {before} --from {store}",
    ],
)
def test_a_plain_revert_discards_a_moved_value_and_prints_its_own_undo(client, store, command) -> None:
    client.put("live", "old")
    before = client.put("draft", "new").revision
    if command.startswith("backup"):
        assert run_text("backup", "create").returncode == 0
    move = client.move("draft", "live", existing="overwrite").revision
    done = run_text(*command.format(move=move, before=before, store=store).split(), "--yes", "live")
    assert (done.returncode, client.get("live").value) == (0, b"old")
    assert (run_text(*suggestion(done.stderr)).returncode, client.get("live").value) == (0, b"new")


def test_a_plain_undo_warns_if_it_does_not_restore_a_deleted_key(client) -> None:
    fill(client, 1)
    words = ("kv", "revert", "--dry-run", f"--undo={client.move('a/0', 'b/0').revision}", "b/0")
    assert "such as a/0" in run_text(*words).stderr
    assert "warning" not in run_text(*words, "a/0").stderr
    client.put("a/0", "theirs")
    assert "source of a move" in run_text(*words, "a/0").stderr


@pytest.mark.parametrize("keys", ["b/0", "--all"])
def test_a_plain_undo_does_not_warn_and_then_proceed(client, keys) -> None:
    fill(client, 1)
    words = ("kv", "revert", f"--undo={client.move('a/0', 'b/0').revision}", keys)
    client.put("a/0", "theirs")
    before, asked = state(client), run_text(*words)
    assert (asked.returncode, "warning" in asked.stderr, state(client)) == (2, True, before)
    done = run_text(*words, "--yes")
    assert (done.returncode, "warning" in done.stderr, list(state(client))) == (0, False, ["a/0"])


def test_only_an_undo_can_name_a_move(client) -> None:
    done = run_text("kv", "revert", "--all", "--to-revision=1", "--moved", "a", "b")
    assert (done.returncode, "--moved needs --undo" in done.stderr) == (2, True)


def test_the_move_of_a_large_value_is_reverted_to_a_revision_at_a_full_quota(client) -> None:
    revision, before = client.put("tight/a", LARGE).revision, state(client)
    client.move("tight/a", "tight/b")
    client.set_prefix_quota("tight/", keys_max=1)
    done = run_text("kv", "revert", "--prefix=tight/", "--yes", f"--to-revision={revision}")
    assert (done.returncode, state(client)) == (0, before)


@pytest.mark.parametrize(
    "command",
    [
        "cp --prefix a/ b/",
        "mv --prefix a/ b/",
        "del --prefix a/ --yes",
        "import {file}",
        "import {file} --prefix a/ --prune --yes",
        "revert --all --to-revision {revision} --yes",
    ],
)
@pytest.mark.parametrize("output", [(), ("-o", "json")], ids=["log", "json"])
def test_a_script_gets_the_undo_once(client, monkeypatch, tmp_path, command, output) -> None:
    monkeypatch.setattr("cluster.commands.keys.undo_command.INLINE_CHARACTERS_MAX", 0)
    revision, file = client.put("other", "").revision, tmp_path / "in.json"
    file.write_text('{"0": "x"}')
    before = fill(client, 6)
    done = run_text("kv", *command.format(file=file, revision=revision).split(), *output)
    undo = suggestion(json.loads(done.stdout)["undo"] if output else done.stderr)
    assert ((done.stdout + done.stderr).count("--undo"), "@" in undo[3]) == (1, False)
    assert (run_text(*undo).returncode, state(client)) == (0, before)


@pytest.mark.slow
@pytest.mark.parametrize("words", ["del", "import in.json --prune"])
def test_the_undo_goes_to_stderr_if_the_json_result_cannot_be_written(client, tmp_path, words) -> None:
    (tmp_path / "in.json").write_text('{"0": "x"}')
    before = fill(client, 6)
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "raftkv", "kv", *words.split(), "--prefix", "a/", "--yes", "-o", "json"]
    done = subprocess.run(
        command, cwd=tmp_path, stdout=writer, stderr=subprocess.PIPE, text=True, check=False
    )
    os.close(writer)
    assert state(client) != before
    assert (run_text(*suggestion(done.stderr)).returncode, state(client)) == (0, before)


def test_a_script_that_moves_one_key_stays_quiet(client) -> None:
    fill(client, 1)
    assert run_text("kv", "mv", "a/0", "b/0").stderr == ""


def test_the_advice_has_no_command_for_the_last_line_of_a_batch(client) -> None:
    client.batch([{"key": f"a/{number}", "value": ""} for number in range(12)], lambda result: None)
    assert "  raftkv" not in run_text("kv", "revert", "--prefix=a/").stderr


CANCELLED_JOB = """
import itertools, os, signal, sys
from cluster.cli import cli
from cluster.commands.keys import interrupts, undo_command, writing

def check(calls=itertools.count()):
    if next(calls) == 5:
        os.kill(os.getpid(), signal.SIGTERM)
        interrupts._interrupted.wait()
    interrupts.check_interrupt()

writing.check_interrupt, interrupts.GRACE_S, undo_command.ARGUMENT_CHARACTERS_MAX = check, 1000, 0
cli(sys.argv[1:])
"""


@pytest.mark.slow
def test_a_terminated_command_prints_an_undo_of_any_length(client) -> None:
    revision = client.put("other", "").revision
    before = fill(client, 12)
    command = [
        sys.executable,
        "-c",
        CANCELLED_JOB,
        "kv",
        "revert",
        "--all",
        "-y",
        f"--to-revision={revision}",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TEST_HANG_S, check=False)
    assert (done.returncode, len(state(client))) == (-signal.SIGTERM, len(before) - 5)
    script = (
        'raftkv() { "$0" -c "from cluster.cli import cli; cli()" "$@"; }; ' + done.stderr.splitlines()[-1]
    )
    subprocess.run(["bash", "-c", script, sys.executable], timeout=TEST_HANG_S, check=True)
    assert state(client) == before


@pytest.mark.slow
def test_one_rejected_key_does_not_keep_the_others_deleted(tmp_path, monkeypatch) -> None:
    admin = f"rkv_{secrets.token_hex(8)}_{secrets.token_hex(32)}"
    with (
        Node(data_dir=tmp_path, auth="tokens", bootstrap_token=admin) as node,
        SyncClient(node.url, token=admin) as client,
    ):
        lease = client.grant_lease(3600)
        client.put("platform/agent", "up", lease=lease)
        expected = fill(client, 2)
        client.put("a/agent", "up", lease=lease)  # The team may delete this key, but not use its lease.
        client.set_role("team", [("read", "a/"), ("write", "a/")])
        monkeypatch.setenv("RAFTKV_ENDPOINTS", node.url)
        monkeypatch.setenv("RAFTKV_TOKEN", client.create_token("team", ["team"])["token"])
        done = run_text(*undo_of("del", "--prefix=a/", "--yes"))
        assert (done.returncode, "a/agent: " in done.stderr, state(client)) == (2, True, expected)


def test_a_rejected_undo_lists_every_value_that_force_would_discard(client) -> None:
    fill(client, 6)
    words = undo_of("mv", "--prefix", "a/", "b/")
    for number in (1, 2, 5):
        client.put(f"a/{number}", "theirs")
    message = run_text(*words).stderr
    assert [number for number in range(6) if f"'b/{number}', moved from 'a/{number}'" in message] == [1, 2, 5]


@pytest.mark.parametrize("chosen_by", ["variable", "variable with a password", "context"])
def test_a_printed_undo_reaches_its_cluster_from_another_shell(client, tmp_path, monkeypatch, chosen_by):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    if chosen_by == "context":
        run_text("context", "add", "own", "--endpoints", os.environ["RAFTKV_ENDPOINTS"])
        monkeypatch.delenv("RAFTKV_ENDPOINTS")
        assert run_text("context", "use", "own").returncode == 0
    elif chosen_by == "variable with a password":
        monkeypatch.setenv("RAFTKV_ENDPOINTS", os.environ["RAFTKV_ENDPOINTS"].replace("//", "//me:hunter2@"))
    client.put("shell/key", "value")
    undo = json.loads(run_text("kv", "del", "--prefix=shell/", "--yes", "-o", "json").stdout)["undo"]
    assert "hunter2" not in undo
    with Node(data_dir=tmp_path / "other") as other:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", other.url)
        assert run_text(*shlex.split(undo)[1:]).returncode == 0
    assert client.get("shell/key").value == b"value"
