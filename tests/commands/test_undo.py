"""Each bulk command prints a command that reverses its own writes, and nobody else's."""

from __future__ import annotations

import itertools
import json
import secrets
import signal
import subprocess
import sys
import threading
from random import Random
from unittest.mock import Mock

import pytest

from cluster.commands.keys import interrupts
from raftkv.embedded import Node
from raftkv.errors import ValueLost
from tests.cluster.commands import run_text
from tests.commands.test_revert import compact, suggestion
from tests.support.seeds import seeds
from tests.support.waiting import TEST_HANG_S
from tests.unit.cluster.commands.test_wording import on_terminal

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
    run_text("kv", "del", "--all")
    return shared_node.client


def state(client) -> dict[str, tuple]:
    return {item.key: (item.sha256 or item.value, item.content_type, item.lease) for item in client.list()}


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
        "import {file} --prefix a/ --prune --yes",
        "revert --all --to-revision {revision} --yes",
    ],
)
def test_an_undo_restores_exactly_the_keys_that_nobody_else_wrote(client, tmp_path, command, seed) -> None:
    random, file = Random(f"{command} {seed}"), tmp_path / "in.json"
    write_randomly(client, random, random.randrange(12))
    revision = client.put("a/first", "1").revision
    client.put("a/second", "2")
    write_randomly(client, random, random.randrange(24), ttls=(None, 1000))
    file.write_text(json.dumps({str(name): "new" for name in range(random.randrange(1, 12))}))
    before = state(client)
    undo = undo_of(*command.format(file=file, revision=revision).split())
    written = state(client)
    others = write_randomly(client, random, random.randrange(10))
    meanwhile = state(client)
    theirs = [item for item in client.list() if item.key in others]

    assert run_text(*undo).returncode == 0
    assert [item for item in client.list() if item.key in others] == theirs
    after = state(client)
    # A TTL ends with its last key, and a moved value stays where it is if its old name is taken.
    leases = {None} | {lease for _, _, lease in meanwhile.values()}
    expired = {key for key, (_, _, lease) in before.items() if lease not in leases}
    taken = {
        key for key in others & before.keys() - written.keys() if after.get(key, ())[:2] != before[key][:2]
    }
    stranded = {key for key in written if written[key] in map(before.get, taken)}
    if command.startswith("mv"):
        stranded = {f"b/{key[2:]}" for key in taken}
        assert all(after.get(key) == meanwhile.get(key) for key in stranded)
    assert {key for key in before | after if before.get(key) != after.get(key)} <= others | expired | stranded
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
    done = run_text("kv", "revert", "--prefix=a/", "--only-missing", f"--to-revision={revision}")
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
        sync = ("kv", "import", str(file), "--prefix=a/", "--prune")
        assert (run_text(*sync).returncode, run_text(*sync, "--dry-run", "--exit-code").returncode) == (2, 4)
        sign_in("read", "write")
        undo = undo_of("import", str(file))
        run_text("kv", "mv", "a/x", "b/x")
        assert run_text(*undo_of("revert", "b/x")).stdout.startswith("written 2")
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
def test_one_side_of_a_move_is_undone_only_with_consent(client, value, overwrites) -> None:
    if overwrites:
        client.put("b/new", "stale")
    without = state(client)
    client.put("a/old", value)
    words = (*undo_of("mv", "a/old", "b/new", "--overwrite")[:4], "--yes", "b/new")
    moved, refused = state(client), run_text(*words)
    assert (refused.returncode, "such as a/old" in refused.stderr, state(client)) == (2, True, moved)
    assert (run_text(*words, "--force").returncode, state(client)) == (0, without)


def test_the_sides_of_a_move_can_be_undone_one_after_the_other(client) -> None:
    before, words = fill(client, 5), undo_of("mv", "--prefix", "a/", "b/")[:4]
    assert [run_text(*words, "--prefix", side).returncode for side in ("a/", "b/")] == [0, 0]
    assert state(client) == before


@pytest.mark.parametrize("force", [(), ("--force",)])
def test_a_large_move_of_keys_with_a_ttl_onto_other_keys_is_undone(client, force) -> None:
    for number in range(6):
        client.put(f"b/{number}", "")
    before = fill(client, 6, ttl_s=1000)
    assert run_text(*undo_of("mv", "--prefix", "a/", "b/", "--overwrite"), *force).returncode == 0
    assert state(client) == before


@pytest.mark.parametrize("kind", ["earlier", "concurrent", "to-revision"])
def test_a_moved_value_stays_if_its_source_is_taken(client, monkeypatch, kind) -> None:
    before, revision = fill(client, 6), client.revision()
    words = undo_of("mv", "--prefix", "a/", "b/")
    if kind == "earlier":
        client.put("a/3", "theirs")
    if kind == "to-revision":
        words[2:] = ["--all", f"--to-revision={revision}"]
    monkeypatch.setattr(
        "cluster.commands.keys.reverting.confirm", lambda *_, yes: client.put("a/3", "theirs")
    )
    done = run_text(*words)
    assert (done.returncode, done.stdout) == (
        0 if kind == "earlier" else 4,
        "written 10  left_alone 2  refused 0\n",
    )
    assert (state(client).keys(), client.get("b/3").value) == ({*before, "b/3"}, b"3")


def test_a_value_is_followed_through_several_moves(client) -> None:
    before = fill(client, 2)
    revisions = [client.move(*names).revision for names in (("a/0", "x"), ("x", "y"), ("a/1", "a/0"))]
    words = ("kv", "revert", "--all", "--undo", ",".join(map(str, revisions)))
    client.put("a/1", "theirs")
    assert run_text(*words).stdout == "written 0  left_alone 3  refused 0\n"
    client.put("a/1", "1")
    assert (run_text(*words).returncode, state(client)) == (0, before)


def test_the_undo_of_an_interrupted_move_spares_the_value_once_the_move_is_complete(client) -> None:
    client.put("a/0", LARGE)
    upload = client.copy("a/0", "b/0").revision
    client.move("a/0", "b/0")
    run_text("kv", "revert", "--all", f"--undo={upload}")
    assert client.get("b/0").value == LARGE


def test_the_undo_of_a_copy_warns_while_its_source_is_deleted(client) -> None:
    fill(client, 2)
    words = undo_of("cp", "a/0", "copy")
    client.delete("a/1")
    assert "warning" not in run_text(*words, "--dry-run").stderr
    client.delete("a/0")
    warned = run_text(*words, "--dry-run")
    assert (warned.returncode, "'copy' has the value of 'a/0'" in warned.stderr) == (0, True)
    client.put("a/0", "0")
    assert ("warning" in run_text(*words).stderr, [*state(client)]) == (False, ["a/0"])


def test_a_move_is_undone_at_a_full_quota(client) -> None:
    for number in range(6):
        client.put(f"full/a/{number}", "x", ttl_s=1000)
    client.set_prefix_quota("full/", keys_max=6)
    before = state(client)
    assert run_text(*undo_of("mv", "--prefix", "full/a/", "full/b/")).returncode == 0
    assert state(client) == before


def test_a_revert_to_a_revision_warns_about_one_side_of_a_move(client) -> None:
    words = ("kv", "revert", "--dry-run", f"--to-revision={client.put('a/0', 'x').revision}")
    client.move("a/0", "b/0")
    assert "such as a/0" in run_text(*words, "b/0").stderr
    assert "warning" not in run_text(*words, "--all").stderr


@pytest.mark.parametrize("consent", ["--yes", "--force"])
def test_a_script_reverts_the_only_copy_to_a_revision_only_with_consent(client, consent) -> None:
    words = ("kv", "revert", "--all", f"--to-revision={client.put('a/0', 'x').revision}")
    client.move("a/0", "b/0")
    client.put("a/0", "the revert skips this key", ttl_s=1000)
    moved, refused = state(client), run_text(*words)
    assert (refused.returncode, "only copy" in refused.stderr, state(client)) == (2, True, moved)
    assert (run_text(*words, consent).returncode, "b/0" in state(client)) == (0, False)


@pytest.mark.parametrize("checkpoint", ["live", "draft"])
def test_a_script_rolls_back_a_value_that_was_published_by_a_move(client, checkpoint) -> None:
    revisions = {key: client.put(key, key).revision for key in ("live", "draft")}
    run_text("kv", "mv", "draft", "live", "--overwrite")
    done = run_text("kv", "revert", "live", f"--to-revision={revisions[checkpoint]}")
    assert (done.returncode, "only copy" in done.stderr, client.get("live").value) == (0, True, b"live")


def test_a_revert_reports_a_failed_search_for_moves(client, monkeypatch) -> None:
    revision = client.put("a/0", "x").revision
    client.move("a/0", "b/0")
    monkeypatch.setattr("cluster.commands.keys.renames.replay", Mock(side_effect=TimeoutError))
    done = run_text("kv", "revert", "b/0", f"--to-revision={revision}")
    assert (done.returncode, "could not check" in done.stderr, state(client)) == (0, True, {})


def test_a_revert_from_a_backup_protects_a_moved_value(client, store, monkeypatch) -> None:
    words = ("backup", "revert", "--from", store, f"--to-revision={client.put('a/0', 'x').revision}")
    assert run_text("backup", "create").returncode == 0
    client.move("a/0", "b/0")
    assert "such as a/0" in run_text(*words, "b/0", "--dry-run").stderr
    with monkeypatch.context() as patch:
        lost = ValueLost("no such object", reason="missing")
        patch.setattr("cluster.commands.backups.revert.Backup.read", Mock(side_effect=lost))
        assert (run_text(*words, "--all").returncode, [*state(client)]) == (4, ["b/0"])
    assert (run_text(*words, "--all").returncode, [*state(client)]) == (0, ["a/0"])


def test_the_move_of_a_large_value_is_reverted_to_a_revision_at_a_full_quota(client) -> None:
    revision, before = client.put("tight/a", LARGE).revision, state(client)
    client.move("tight/a", "tight/b")
    client.set_prefix_quota("tight/", keys_max=1)
    done = run_text("kv", "revert", "--prefix=tight/", f"--to-revision={revision}")
    assert (done.returncode, state(client)) == (0, before)


@pytest.mark.parametrize(
    "command",
    [
        "cp --prefix a/ b/",
        "mv --prefix a/ b/",
        "del --prefix a/",
        "import {file}",
        "import {file} --prefix a/ --prune",
        "revert --all --to-revision {revision}",
    ],
)
def test_a_script_gets_the_undo_in_its_log_and_in_json(client, monkeypatch, tmp_path, command) -> None:
    monkeypatch.setattr("cluster.commands.keys.undo_command.INLINE_CHARACTERS_MAX", 0)
    revision, file = client.put("other", "").revision, tmp_path / "in.json"
    file.write_text('{"0": "x"}')
    before = fill(client, 6)
    done = run_text("kv", *command.format(file=file, revision=revision).split(), "-o", "json")
    undo = suggestion(json.loads(done.stdout)["undo"])
    assert (undo, "@" in done.stderr) == (suggestion(done.stderr), False)
    assert (run_text(*undo).returncode, state(client)) == (0, before)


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
