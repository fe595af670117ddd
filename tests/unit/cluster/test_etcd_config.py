"""`raftkv etcd-config` translates each form of etcd's settings, and hides nothing that it leaves out."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner, Result

from cluster.cli import cli
from raftkv.config.load import load
from raftkv.config.settings import SETTING_BY_NAME

SETTINGS = {
    "name": "b",
    "data-dir": "/var/lib/etcd/",
    "advertise-client-urls": "https://10.0.0.2:2379",
    "listen-client-urls": "https://127.0.0.1:2379,https://10.0.0.2:2379",
    "initial-advertise-peer-urls": "https://10.0.0.2:2380",
    "listen-peer-urls": "https://10.0.0.2:2380",
    "listen-metrics-urls": "http://127.0.0.1:2381",
    "initial-cluster": "b=https://10.0.0.2:2380,a=https://10.0.0.1:2380",
    "snapshot-count": "10000",
    "experimental-initial-corrupt-check": "true",
}
CLIENT_TLS = {"cert-file": "s.crt", "key-file": "s.key", "trusted-ca-file": "ca", "client-cert-auth": "true"}
PEER_TLS = {"cert-file": "p.crt", "key-file": "p.key", "trusted-ca-file": "ca", "client-cert-auth": "true"}
ALL = SETTINGS | CLIENT_TLS | {f"peer-{name}": value for name, value in PEER_TLS.items()}
FLAGS = [f"--{name}={value}" for name, value in ALL.items()]
VARIABLES = {f"ETCD_{name.upper().replace('-', '_')}": value for name, value in ALL.items()}
YAML = SETTINGS | {"client-transport-security": CLIENT_TLS, "peer-transport-security": PEER_TLS}
POD = {"kind": "Pod", "spec": {"containers": [{"name": "etcd", "command": ["etcd", *FLAGS]}]}}
EXPECTED = {
    "name": "b",
    "data_dir": "/var/lib/etcd-raftkv",
    "member": ["a=10.0.0.1:2380,https://10.0.0.1:2379", "b=10.0.0.2:2380,https://10.0.0.2:2379"],
    "api": "127.0.0.1:2379",
    "extra_api": ["10.0.0.2:2379"],
    "auth": "off",
    "raft": "10.0.0.2:2380",
    "ops_listen": "127.0.0.1:2381",
    "tls_cert": "s.crt",
    "tls_key": "s.key",
    "tls_client_ca": "ca",
    "peer_tls_cert": "p.crt",
    "peer_tls_key": "p.key",
    "peer_tls_ca": "ca",
    "sign_in_ttl": 300,
    "quota_bytes": 2 << 30,
    "snapshot_entries_max": 10_000,
    "secret_file": "/etc/raftkv/secret",
}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def run(*arguments: str, **variables: str) -> Result:
    return CliRunner().invoke(cli, ["etcd-config", *arguments], env=variables, catch_exceptions=False)


def translated(*arguments: str, **variables: str) -> dict[str, object]:
    result = run(*arguments, **variables)
    assert result.exit_code == 0, result.output
    return tomllib.loads(result.stdout)


def test_every_source_gives_the_same_settings() -> None:
    Path("etcd.yml").write_text(yaml.safe_dump(YAML | {"wal-dir": None, "client-crl-file": ""}))
    Path("pod.yaml").write_text(yaml.safe_dump(POD))
    Path("default").write_text(
        "# etcd\n" + "".join(f'{name}="{value}"\n' for name, value in VARIABLES.items())
    )
    words = [word for name, value in ALL.items() for word in (f"-{name}", value) if word != "true"]
    assert translated("--", *FLAGS) == EXPECTED
    assert translated("--", "/usr/bin/etcd", *words) == EXPECTED
    assert translated(**VARIABLES) == EXPECTED
    assert translated("--", "--name=ignored", "--config-file=etcd.yml") == EXPECTED
    for file in ("etcd.yml", "pod.yaml", "default"):
        assert translated("--file", file) == EXPECTED


@pytest.mark.parametrize("variable", ["DAEMON_ARGS", "ETCD_OPTS", "OPTIONS"])
def test_flags_in_a_variable_of_the_file_count(variable: str) -> None:
    Path("default").write_text(f'ETCDCTL_FLAGS=--cacert=/ca\n{variable}="{" ".join(FLAGS)}"\n')
    assert translated("--file", "default") == EXPECTED


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ('ETCD_NAME=a\nOLD_OPTIONS="--client-cert-auth=false"\n', "OLD_OPTIONS has flags"),
        ("ETCD_CLIENT_CERT_AUTH=true\nOPTIONS=--client-cert-auth=false\n", "OPTIONS sets client-cert-auth"),
        ("[Service]\nEnvironment=ETCD_NAME=a\n", "it is a systemd unit"),
        ('ETCD_LISTEN_CLIENT_URLS="http://${IP}:2379"\n', "refers to a variable"),
    ],
)
def test_a_file_that_only_another_program_can_complete_is_rejected(text: str, advice: str) -> None:
    Path("file").write_text(text)
    result = run("--file", "file")
    assert (result.exit_code, advice in result.output) == (2, True)


def test_a_node_loads_the_result() -> None:
    Path("secret").write_text("s" * 32)
    Path("raftkv.toml").write_text(
        run("--secret-file=secret", "--", *FLAGS, "--max-request-bytes=10485760").stdout
    )
    config = load({}, {}, config_file=Path("raftkv.toml"))
    assert (config.extra_api, config.limits.value_bytes_max) == ((("10.0.0.2", 2379),), 8 << 20)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--election-timeout=2500", {"election_timeout_ms_min": 2500, "election_timeout_ms_max": 5000}),
        ("--heartbeat-interval=300", {"heartbeat_ms": 300, "election_timeout_ms_min": 1000}),
        ("--experimental-watch-progress-notify-interval=5s", {"watch_progress_interval": "5s"}),
        ("--quota-backend-bytes=8589934592", {"quota_bytes": 8 << 30}),
        ("--auto-compaction-retention=2", {"history_seconds_max": "2h"}),
        ("--auth-token=jwt,pub-key=a,priv-key=b,ttl=10m", {"sign_in_ttl": "10m"}),
        (
            "--peer-client-cert-file=c.crt --peer-client-key-file=c.key",
            {"peer_tls_client_cert": "c.crt", "peer_tls_client_key": "c.key"},
        ),
        ("--auth-token-ttl=60", {"sign_in_ttl": 60}),
        ("--log-level=warn --log-format=json", {"log_level": "warning", "log_format": "json"}),
        ("--cors=https://a.example", {"allow_origin": ["https://a.example"]}),
        ("--initial-cluster-state=existing", {"join": True}),
        ("--listen-client-urls=http://127.0.0.1:2379,https://[::1]:2379", {"api": "[::1]:2379"}),
        ("--listen-peer-urls=https://127.0.0.1:2380,https://0.0.0.0:2380", {"raft": "0.0.0.0:2380"}),
    ],
)
def test_values_are_converted(flags: str, expected: dict[str, object]) -> None:
    assert translated("--", *FLAGS, *flags.split()).items() >= expected.items()


def test_a_retention_in_revisions_does_not_shorten_the_history() -> None:
    result = run("--", *FLAGS, "--auto-compaction-mode=revision", "--auto-compaction-retention=1000")
    assert tomllib.loads(result.stdout) == EXPECTED
    assert "left out: auto-compaction-retention" in result.stderr


def test_a_file_may_have_the_comments_and_continued_lines_of_systemd() -> None:
    Path("default").write_text("; a comment\nDAEMON_ARGS=" + " \\\n".join(FLAGS) + "\n")
    assert translated("--file", "default") == EXPECTED


def test_a_file_may_have_only_comments_as_debians_does() -> None:
    Path("default").write_text('## etcd(1) daemon options\n# ETCD_NAME="default"\n')
    assert translated("--file", "default", **VARIABLES) == EXPECTED


def test_flags_in_a_variable_may_be_switches() -> None:
    Path("default").write_text('ETCD_NAME=a\nOPTIONS="--client-cert-auth --client-crl-file=/crl"\n')
    result = run("--file", "default")
    assert (result.exit_code, "client-crl-file" in result.stderr) == (1, True)


@pytest.mark.parametrize(
    ("flag", "key"),
    [
        ("max-txn-ops", "transaction_operations_max"),
        ("max-concurrent-streams", "connections_max"),
        ("max-request-bytes", "value_bytes_max"),
        ("quota-backend-bytes", "quota_bytes"),
        ("snapshot-count", "snapshot_entries_max"),
    ],
)
def test_a_raised_limit_is_kept_or_lowered_to_the_maximum_with_a_warning(flag: str, key: str) -> None:
    assert translated("--", f"--{flag}=100000")[key] == 100_000
    huge = f"--{flag}={2**63 - 1}"
    assert translated("--", huge)[key] == SETTING_BY_NAME[key].kind.schema["maximum"]
    assert f"warning: {flag} is" in run("--", huge).stderr


def test_what_is_left_out_is_named() -> None:
    result = run("--", *FLAGS, "--wal-dir=/wal", "--max-txn-ops=many", "--cors=*")
    named = [line.split(": ")[1] for line in result.stderr.splitlines() if line.startswith("left out")]
    assert (result.exit_code, named) == (0, ["cors", "initial-corrupt-check", "max-txn-ops", "wal-dir"])


@pytest.mark.parametrize(
    ("flag", "name"),
    [
        ("--client-crl-file=crl", "client-crl-file"),
        ("--peer-cert-allowed-cn=etcd", "peer-cert-allowed-cn"),
        ("--client-cert-allowed-hostname=app", "client-cert-allowed-hostname"),
        ("--cipher-suites=TLS_AES_256_GCM_SHA384", "cipher-suites"),
        ("--tls-min-version=TLS1.3", "tls-min-version"),
        ("--bcrypt-cost=14", "bcrypt-cost"),
        ("--client-cert-auth=false", "trusted-ca-file"),
        ("--future-tls-pinning", "future-tls-pinning"),
    ],
)
def test_nothing_is_printed_if_security_would_be_weaker(flag: str, name: str) -> None:
    result = run("--", *FLAGS, flag)
    assert (result.exit_code, result.stdout) == (1, "")
    assert f"  {name}: " in result.stderr
    assert translated("--accept", name, "--", *FLAGS, flag) == EXPECTED


def test_a_restriction_in_a_section_of_the_yaml_file_is_noticed() -> None:
    peer = PEER_TLS | {"allowed-cn": ["etcd"], "auto-tls": False}
    Path("etcd.yml").write_text(yaml.safe_dump(YAML | {"peer-transport-security": peer}))
    result = run("--file=etcd.yml")
    assert (result.exit_code, "peer-cert-allowed-cn" in result.stderr) == (1, True)


def test_the_member_list_replaces_a_partial_initial_cluster() -> None:
    members = [
        {"name": name, "peerURLs": [f"https://{host}:2380"], "clientURLs": [f"https://{host}:2379"]}
        for name, host in (("b", "10.0.0.2"), ("a", "10.0.0.1"))
    ]
    Path("members.json").write_text(json.dumps({"members": members}))
    partial = ("--initial-cluster=b=https://10.0.0.2:2380", "--initial-cluster-state=existing")
    assert translated("--member-list=members.json", "--", *FLAGS, *partial) == EXPECTED


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "there are no settings"),
        (["--file=missing"], "can't be read"),
        (["--", "--name=a", "stray"], "neither a flag"),
        (["--", "--listen-client-urls=localhost"], "not a list of URLs"),
        (["--", "--listen-client-urls=https://localhost:2379", "--auto-tls"], "does not generate"),
        (["--", *FLAGS, "--peer-trusted-ca-file="], "needs peer-cert-file"),
        (["--", *FLAGS, "--discovery-srv=example.org"], "--member-list"),
        (["--", *FLAGS, "--advertise-client-urls=https://other:2379"], "--member-list"),
        (["--", *FLAGS, "--name=c"], "not among the members"),
        (["--", *FLAGS, "--election-timeout=soon"], "must be a number"),
    ],
)
def test_unusable_settings_are_explained(arguments: list[str], message: str) -> None:
    result = run(*arguments)
    assert (result.exit_code, result.stdout) == (2, "")
    assert message in result.stderr


@pytest.mark.parametrize(
    ("operations", "given", "expected"), [(10_000, 1000, 1000), (100_000, 1000, 3000), (100_000, 4000, 4000)]
)
def test_the_election_timeout_outlasts_a_transaction(operations: int, given: int, expected: int) -> None:
    flags = "--", f"--max-txn-ops={operations}", f"--election-timeout={given}"
    assert translated(*flags)["election_timeout_ms_min"] == expected
    assert ("needs an election timeout" in run(*flags).stderr) == (given != expected)
