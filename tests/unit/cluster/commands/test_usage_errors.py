"""A misplaced argument may be a secret, so a usage error must not copy it into a log."""

import traceback
from types import SimpleNamespace

import pytest

from raftkv.client import SyncClient
from raftkv.errors import ConfigError
from raftkv.server.main import _report
from tests.unit.cluster.commands.running import node, run

SECRET = "Zq7xW"
PEM = f"-----BEGIN KEY-----\n{SECRET}//{SECRET}==\n-----END KEY-----"
TOKEN = f"rkv_01234567_{SECRET * 8}"
SERVE = "serve --check --name n1 --data-dir data --member n1=127.0.0.1:1,http://127.0.0.1:2"


def error_of(*words: str) -> str:
    with node() as fake:
        result = run("--endpoints", fake.url, *words)
    assert (result.exit_code, SECRET in result.stdout + result.stderr) == (2, False), result.stderr
    return result.stderr


@pytest.mark.parametrize("command", ["put", "kv cas", "kv append", "queue put"])
@pytest.mark.parametrize(
    "value", [PEM, *(start + SECRET for start in ("-", "--", "-1", "-.", "-o", "-h", "--a "))]
)
def test_a_value_that_begins_with_a_dash_is_not_repeated(command, value):
    message = error_of(*command.split(), "name", value)
    assert "Put -- before" in message
    assert ("@FILE" in message) == (command != "queue put")


def test_a_file_is_suggested_only_if_the_command_would_read_it():
    assert "spaces, or pass it as @FILE." in error_of("put", "name", "two", "words")
    assert "Quote a value that contains spaces.\n" in error_of("queue", "put", "name", "two", "words")


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (["put", "k", "two", SECRET], "Quote a value"),
        (["put", "k", *PEM.split()], "Put -- before"),
        (["put", "k", "--", *PEM.split()], "unexpected extra arguments"),
        (["put", "k", "--", PEM, "--ttl", "5s"], "Options must precede"),
        (["put", "k", f"@{SECRET}"], "@@"),
        (["put", "k", f"@a/{SECRET}.{SECRET}"], "@@"),
        (["get", "k", SECRET], "unexpected extra argument"),
        (["get", "k", f"--password={SECRET}"], "--password"),
        (["get", "k", "--ca-file", PEM], "several lines"),
        (["get", "k", f"--token-file={PEM}"], "several lines"),
        (["kv", "import", f"A=1\nB={SECRET}\n"], "several lines"),
        (["get", "k", "--token-file", TOKEN], "rkv_01234567_"),
        (["get", "k", "--token-file", f"eyJhbGciOiJSUzI1.eyJzdWIi.{SECRET}"], "cannot be read"),
        (["get", "k", "--ca-file", PEM.replace("KEY", "PRIVATE KEY").replace("\n", " ")], "cannot be read"),
        (["kv", "import", f'{{"password": "{SECRET}"}}'], "JSON text"),
        (["kv", "txn", f'{{"then":[{{"key":"k","value":"{SECRET}"}}]}}'], "JSON text"),
        ([f"put k {SECRET}"], "No such command"),
        (["kv", PEM], "No such option"),
    ],
)
def test_a_misplaced_argument_is_not_repeated(words, advice):
    assert advice in error_of(*words)


@pytest.mark.parametrize("option", ["--colour", "--dry_run", "--dryRun", "--Prefix", "--TTL", "-Z"])
def test_an_unknown_option_is_named(option):
    assert option in error_of("put", "k", "v", option)


@pytest.mark.parametrize("value", ["--kQZxwRtB", "--myPassw0rd", "-correctHorse"])
def test_other_text_in_mixed_case_is_not_named(value):
    assert value not in error_of("put", "k", value)


def test_a_missing_file_in_an_existing_directory_is_named(tmp_path):
    assert f"{tmp_path}/missing" in error_of("put", "k", f"@{tmp_path}/missing")


@pytest.mark.parametrize("content", [TOKEN, PEM])
def test_content_in_a_variable_for_a_file_is_not_repeated(monkeypatch, content):
    monkeypatch.setenv("RAFTKV_TOKEN_FILE", content)
    assert "cannot be read" in error_of("get", "k")


@pytest.mark.parametrize("option", ["-o=json", "-oJSON"])
def test_an_invalid_attached_value_gets_the_choices(option):
    assert "`-o json`" in error_of("kv", "list", option)


@pytest.mark.parametrize("path", ["confg.json", "no/app.yaml", "~/key", "./no/key", "/not/mounted/key"])
def test_a_missing_file_is_named_if_it_has_the_form_of_a_path(path):
    assert f"{path}: No such file" in error_of("put", "k", f"@{path}")


@pytest.mark.parametrize("content", [TOKEN, PEM.replace("KEY", "PRIVATE KEY")])
def test_serve_does_not_repeat_content_in_place_of_a_file(content):
    result = run("serve", "--check", "--secret-file", content)
    assert "cannot be read" in result.stderr
    assert SECRET not in result.stderr


def test_a_node_that_stops_does_not_repeat_a_private_key(capfd):
    error = ConfigError(f"--tls-key {PEM.replace('KEY', 'PRIVATE KEY')}: cannot be read")
    _report(SimpleNamespace(log_format="text"), error, 2)
    assert "raftkv serve: --tls-key [redacted]: cannot be read" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("line", "hidden", "advice"),
    [
        ("incr stock -1000", "1000", "Put -- before a negative number"),
        ("list -o name -0", "dash", "Use --null"),
        ("put level -0.25", "0.25", "Put -- before a negative number"),
        ("put delay -750ms", "750", "an argument begins with a dash"),
        ("get a Zq7", "Zq7", "takes only KEY."),
        ("status Zq7", "Zq7", "takes only options."),
    ],
)
def test_an_error_says_what_is_wrong_without_the_value(line, hidden, advice):
    message = error_of(*line.split())
    assert (advice in message, hidden in message, "secret" in message) == (True, False, False), message


def test_up_rejects_an_argument_before_it_starts_anything(tmp_path):
    result = run("up", "--check-only", "--data-dir", str(tmp_path / "data"), "3")
    assert (result.exit_code, "--nodes N" in result.stderr, list(tmp_path.iterdir())) == (2, True, [])


@pytest.mark.parametrize(
    ("variable", "secret", "line"),
    [
        *(("SECRET", each, "serve --check") for each in ("5e" * 32, "/Zq7/xW+" * 4, "correct horse battery")),
        ("AUDIT_KEY", "5e" * 32, SERVE),
        ("BACKUP_KEY", "5e" * 32, SERVE),
        ("BACKUP_KEY", "5e" * 32, "backup list --from store"),
        ("BACKUP_KEY", "5e" * 32, "up --check-only"),
    ],
)
def test_a_secret_in_the_variable_for_its_file_is_not_repeated(tmp_path, monkeypatch, variable, secret, line):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "store").mkdir()
    monkeypatch.setenv("RAFTKV_SECRET", "s" * 32)
    monkeypatch.setenv(f"RAFTKV_{variable}_FILE", secret)
    result = run(*line.split())
    assert (result.exit_code, "cannot be read" in result.stderr) == (2, True), result.stderr
    assert secret not in result.stdout + result.stderr


@pytest.mark.parametrize("path", ["secrte", "/etc/raftkv-missing/secret", "certs/missing-secret-file"])
def test_a_missing_secret_file_is_named_if_it_is_certainly_a_path(tmp_path, monkeypatch, path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "certs").mkdir()
    assert f"{path}: cannot be read" in run("serve", "--check", "--secret-file", path).stderr


@pytest.mark.parametrize(
    "path", ["raftkv-backup.key", "/missing/secrets/backup-key", f"/run/{'5e' * 32}/key"]
)
def test_a_missing_backup_key_file_is_named(tmp_path, monkeypatch, path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "store").mkdir()
    assert (
        f"{path}: cannot be read" in run("backup", "list", "--from=store", "--backup-key-file", path).stderr
    )


@pytest.mark.parametrize(
    ("variable", "secret"), [("TOKEN", TOKEN), ("TOKEN", f"eyJhbGci.{SECRET}.c2ln"), ("CA", PEM)]
)
def test_the_python_client_does_not_repeat_a_secret_in_place_of_its_file(monkeypatch, variable, secret):
    monkeypatch.setenv(f"RAFTKV_{variable}_FILE", secret)
    monkeypatch.setenv("RAFTKV_ENDPOINTS", "https://127.0.0.1:1")
    with pytest.raises((ValueError, ConfigError), match="cannot be read") as raised:
        SyncClient()
    assert SECRET not in "".join(traceback.format_exception(raised.value))
