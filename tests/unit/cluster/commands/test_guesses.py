"""What a user of etcdctl, Consul or redis-cli types either works, or is answered with what does."""

import os
import re
import shlex
import subprocess
import sys

import click
import pytest

from cluster.cli import cli
from cluster.commands import guesses
from cluster.commands.exit_codes import EXIT_NOT_FOUND, EXIT_PRECONDITION, EXIT_USAGE
from raftkv.backup.buckets.urls import open_bucket
from tests.unit.backup_samples import Source
from tests.unit.cluster.commands.all_commands import ALL
from tests.unit.cluster.commands.running import run


@pytest.mark.parametrize(("guess", "command"), guesses.SYNONYMS.items())
def test_a_synonym_runs_its_command(guess, command):
    def help_of(words):
        return run(*words.split(), "--help").stdout.partition("\n\n")[2]

    assert f"raftkv {guess}" not in ALL
    assert help_of(guess) == help_of(command) != ""


def test_shared_options_may_precede_a_synonym_of_two_words():
    result = run("--timeout", "never", "endpoint", "status")
    assert "Invalid value for '--timeout'" in result.stderr


@pytest.mark.parametrize(("guess", "advice"), (guesses.ADVICE | guesses.REDIS_ADVICE).items())
def test_a_guess_is_answered_with_advice(guess, advice):
    result = run(*guess.split(), "argument")
    assert (result.exit_code, advice in result.stderr) == (2, True)


def test_advice_names_only_listed_commands_and_their_options():
    for advice in (*guesses.ADVICE.values(), *guesses.REDIS_ADVICE.values(), *guesses.OPTION_ADVICE.values()):
        for words, rest in re.findall(r"`(raftkv(?: [a-z][a-z-]*)*)([^`]*)`", advice):
            command = ALL[words]
            options = {"--help", *(flag for option in command.params for flag in option.opts)}
            assert not command.hidden, advice
            assert set(re.findall(r"--[\w-]+", rest)) <= options, advice


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("backup create --store-id x", "backup create-store"),
        ("snapshot prune --age-seconds 5", "--backup-window"),
        ("put stock -1", "-- -1"),
        ("kv incr stock -30", "-- -30"),
        ("get app/ --prefix", "--prefix app/"),
        ("kv delete -recurse app/", "Use --prefix PREFIX"),
        ("kv get -stale a", "two dashes: --stale"),
        ("get a -w json", "-o json"),
        ("--cacert=ca.pem get a", "--ca-file"),
        ("get a --json", "Use -o json."),
        ("get a --revison 3", "Did you mean --revision?"),
        ("GET a", "Did you mean `raftkv get`?"),
        ("gte a", "Did you mean `raftkv get`?"),
        ("kv EXPIRE a 10", "raftkv kv touch KEY --ttl"),
        ("set a b EX 10", "--ttl 30s"),
        ("backup restore folder", "raftkv backup restore --from /mnt/backup"),
        ("put handle @alice", "write @@alice, or put -- before it"),
        ("kv cas --expected @alice -- handle @bob", "write @@alice\n"),
        ("get a --timeout 5m", "5m is too long: give at most 100s, because"),
        ("get a --timeout 0", "0 is too short: give more than 0"),
        ("put a b --ttl 1ms", "give at least 100ms"),
        ("list --limit 0", "a whole number of at least 1, not '0'"),
        ("serve --name n1 --data-dir d --snapshots /mnt/b", "write file:///mnt/b"),
        ("serve --snapshots-kept 1000", "Use --backup-window"),
        ("serve --snapshots-age-seconds-max=60", "Use --backup-window"),
        ("stauts", "Did you mean `raftkv status`?"),
        ("backup verfy", "Did you mean `raftkv backup verify`?"),
        ("snapshot remove", "are: create, inspect, list, prune."),
    ],
)
def test_a_mistake_is_answered_with_what_to_type(line, advice):
    result = run(*shlex.split(line))
    assert (result.exit_code, advice in result.stderr) == (2, True), result.stderr


@pytest.mark.parametrize("line", ["get a --limit 3", "backup new-key --json", "get a --force", "shop"])
def test_nothing_is_suggested_that_would_not_help(line):
    result = run(*line.split())
    assert result.exit_code == 2
    assert not re.search("Did you mean|-o json|--yes", result.stderr)


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("help", ""),
        ("help kv", "kv"),
        ("kv help get", "kv get"),
        ("help kv del --prefix", "kv del"),
        ("help kv put -- a", "kv put"),
    ],
)
def test_help_shows_the_help_and_runs_nothing(line, command):
    result = run(*line.split())
    assert (result.exit_code, result.stdout) == (0, run(*command.split(), "--help").stdout)


@pytest.mark.parametrize("name", ["verify", "download"])
def test_a_backup_command_under_snapshot_is_answered_with_its_name(name):
    result = run("snapshot", name, "latest", "--from", "file:///backups")
    assert (result.exit_code, f"Use `raftkv backup {name}`." in result.stderr) == (2, True)


def test_the_drill_of_the_previous_chart_runs(tmp_path):
    arguments = ("--from", tmp_path.as_uri(), "--nodes", "1")
    result, expected = run("snapshot", "drill", *arguments), run("backup", "drill", *arguments)
    assert (result.exit_code, result.output) == (expected.exit_code, expected.output)
    assert result.exit_code != EXIT_USAGE


@pytest.mark.parametrize("command", ["restore", "backup restore"])
def test_restore_has_the_exit_codes_of_backup_restore(command, tmp_path):
    """The chart and the host script of 0.11.0 run `raftkv restore`, and act on its exit code."""
    url, member = (tmp_path / "store").as_uri(), "n1=127.0.0.1:8401,http://127.0.0.1:8400"

    def restore(directory, *options):
        node = ["--data-dir", str(tmp_path / directory), "--only", "n1", f"--member={member}"]
        store = [f"--from={url}", f"--snapshots={url}", "--id=latest", f"--new-cluster-id={'ab' * 16}"]
        return run(*command.split(), *node, *store, *options).exit_code

    assert restore("data") == EXIT_NOT_FOUND
    Source(tmp_path, bucket=open_bucket(url, {}, [])).archive(20)
    assert restore("data", "--to-time=yesterday") == EXIT_USAGE
    assert restore("data") == 0
    assert "ab" * 16 in (tmp_path / "data" / "identity.json").read_text()
    assert restore("second disk") == EXIT_PRECONDITION


def test_a_lost_store_is_replaced_under_its_identity(tmp_path):
    def create(identity):
        store = (tmp_path / "store").as_uri()
        return run("backup", "create-store", "--from", store, "--store-id", identity * 32)

    assert create("a").exit_code == 0
    assert f"another identity: {'a' * 32}" in create("b").stderr


def test_the_help_lists_every_command_without_importing_one():
    code = "import sys, cluster.cli; cluster.cli.cli(['--help'], standalone_mode=False); print(*sys.modules)"
    output = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert set(re.findall(r"cluster\.commands\.(\w+)", output)) == {"group", "guesses"}
    assert "raftkv.client" not in output
    for name in cli.list_commands(click.Context(cli)):
        assert (f"\n  {name} " in output) != ALL[f"raftkv {name}"].hidden


@pytest.mark.slow
def test_reading_a_key_loads_neither_other_commands_nor_the_systems_authorities():
    code = """
import sys, cluster.cli
cluster.cli.cli(["kv", "get", "--help"], standalone_mode=False)
from aiohttp.connector import _SSL_CONTEXT_VERIFIED
from raftkv.net.tls.contexts import system_context
assert not _SSL_CONTEXT_VERIFIED.get_ca_certs()
assert system_context().get_ca_certs()  # An https endpoint still gets them.
print(*sys.modules)"""
    # With a variable of a node, the command loads the settings, to warn of one that is misspelled.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
    environment |= {"RAFTKV_ENDPOINTS": "127.0.0.1:8400", "RAFTKV_SERVICE_HOST": "127.0.0.1"}
    output = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)
    assert not {"cluster.formats", "cluster.migration", "raftkv.kv", "rich", "difflib"} & set(output.split())
    assert "raftkv.config.settings" not in output.split()


@pytest.mark.parametrize("words", ["sync", "kv sync"])
def test_a_sync_is_an_import_that_prunes(words):
    assert re.search(r"raftkv kv import .*--prune", run(*words.split(), "config.yaml").stderr)


@pytest.mark.slow
def test_a_report_on_the_cluster_loads_no_part_of_a_server():
    code = """
import sys, cluster.cli
for words in (["status"], ["member", "list"], ["cluster", "health"]):
    cluster.cli.cli([*words, "--help"], standalone_mode=False)
print(*sys.modules)"""
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"raftkv.kv", "raftkv.backup", "raftkv.node", "pysyncobj", "prometheus_client"} & set(loaded)
