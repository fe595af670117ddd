"""What a support bundle must and must not contain."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

import pytest

from cluster.diagnosis.bundle import (
    LOG_BYTES_MAX,
    REDACTED,
    packed,
    redact,
    redact_environment,
    redact_settings,
    tail,
)

SECRET = "5f0c1e7a9b3d4c2f8e6a1b0d9c8e7f6a5b4c3d2e1f0a9b8c7d6e5f4a3b2c1d0e"
KEY = """-----BEGIN EC PRIVATE KEY-----
MHcCAQEEIIrYSSNQFaA2Hwf1duRSxKtLYX5CB04fSeQ6tF1aY/PuoAoGCCqGSM49
-----END EC PRIVATE KEY-----"""


@pytest.mark.parametrize(
    ("line", "secret"),
    [
        ("curl -H 'Authorization: Bearer rkv_abc123' x", "rkv_abc123"),
        ("header authorization=Basic dXNlcjpwYXNz", "dXNlcjpwYXNz"),
        ("request_slow token=rkv_abc.def ms=5", "rkv_abc.def"),
        ('{"token": "rkv_abc def", "ms": 5}', "rkv_abc def"),
        ("RAFTKV_SECRET=hunter2 raftkv serve", "hunter2"),
        ("bootstrap_token: 'a b c'", "a b c"),
        ("password = hunter2", "hunter2"),
        (f"it was rkv_0a1b2c3d_{'Ab-_' * 9} there", "Ab-_Ab"),
        ("http://user:hunter2@10.0.0.1:8400/x", "hunter2"),
        ("GET /v1/kv/customers/4711?format=json 200", "4711"),
        ("GET /v1/kv?prefix=customers/&limit=3", "customers"),
        ("GET /v1/kv?limit=3&key=customers%2F4711", "4711"),
        (
            'data_access who=1:ci what="PUT /v1/kv/{key}" writes=["customers/4711"] reads=[] status=200',
            "4711",
        ),
        ('{"who":"1:ci","writes":["customers/4711"],"reads":[],"event":"data_access"}', "4711"),
        ('raftkv_requests_by_cause_total{caller="1:ci",prefix="customers/"} 65.0', "customers"),
        ('admin_action what="PUT /v1/quotas/prefix" status=200 target=our customers/', "customers"),
        ('{"what":"PUT /v1/quotas/prefix","status":200,"target":"customers/"}', "customers"),
        (r'job_failed error="got {\"password\": \"hunter2\"}"', "hunter2"),
        (r'job_failed error="got password=\"a hunter2\""', "hunter2"),
        (r'job_failed error="got\nBasic dXNlcjpwYXNz"', "dXNlcjpwYXNz"),
        (rf'job_failed error="got\n{"a1" * 20}"', "a1a1"),
        (r'job_failed error="got\nrkv_0a1b2c3d_hunter2"', "hunter2"),
        (f"the secret was {SECRET}", SECRET),
        (f"key:\n{KEY}\nend", "MHcCAQEE"),
        ("AQBSdFhcGgMkDhAAbQyA0yYyQmX1nGmXTnp3bw9Y0Z1Q==", "AQBSdFhcGgMkDhAAbQyA0yYyQmX1nGmXTnp3bw9Y0Z1Q"),
    ],
)
def test_secrets_and_keys_are_redacted(line: str, secret: str) -> None:
    redacted = redact(line)
    assert secret not in redacted
    assert REDACTED in redacted


@pytest.mark.parametrize(
    "line",
    [
        "2026-11-26T14:00:00.123Z INFO raftkv.raft role_changed node=n1 term=7 role=leader leader=n1",
        "node_formed node=n1 cluster=f8f6426c1194e14fde2c3d56f501cd1f members=n1,n2,n3 last_index=2",
        "request_slow request_id=0a1b-2f method=PUT route=/v1/kv/{key} status=200 code=- ms=1000.5 "
        "trace_id=4bf92f3577b34da6a3ce929d0e0e4736 left_out=0",
        "snapshot_published id=0000000000000637-00000001-r63666-20261123T175822.430Z-2f5d1edc bytes=13710546",
        "--secret-file /etc/raftkv/secret",
        "secret_file=/etc/raftkv/secret",
        '  File "/usr/lib/python3/dist-packages/raftkv/raft/engine.py", line 300, in _settle',
    ],
)
def test_diagnostic_text_is_kept(line: str) -> None:
    assert redact(line) == line


def test_only_known_settings_are_included_from_the_config_file() -> None:
    included = redact_settings(
        {
            "name": "n1",
            "secret_file": "/etc/raftkv/secret",
            "secret": SECRET,
            "snapshots": f"rados://raftkv/prod?key={SECRET}",
            "member": ["n1=10.0.0.1:8401,http://user:hunter2@10.0.0.1:8400"],
            "otlp_endpoint": "http://user:hunter2@collector:4318",
            "something": {"else": SECRET},
            "slow_request_ms": 500,
        }
    )
    assert SECRET not in str(included)
    assert "hunter2" not in str(included)
    assert (included["name"], included["secret_file"], included["slow_request_ms"]) == (
        "n1",
        "/etc/raftkv/secret",
        500,
    )
    assert included["snapshots"] == "rados://raftkv/prod"
    assert included["something"] == REDACTED


def test_only_known_settings_are_included_from_the_environment() -> None:
    included = redact_environment(
        {"RAFTKV_NAME": "n1", "RAFTKV_SECRET": SECRET, "RAFTKV_TOKEN": "t", "HOME": "/root"}
    )
    assert included == {"name": "n1", "secret": REDACTED, "token": REDACTED}


def test_long_log_is_cut_to_its_last_complete_lines(tmp_path: Path) -> None:
    log = tmp_path / "node.log"
    line = "x" * 99 + "\n"
    log.write_text("first\n" + line * (LOG_BYTES_MAX // 100 + 10) + "last\n")
    text = tail(log)
    assert len(text) <= LOG_BYTES_MAX
    assert text.startswith("x" * 99 + "\n")
    assert text.endswith("last\n")


def test_bundle_extracts_with_owner_only_permissions() -> None:
    files = {"a/b.json": b"{}", "c": b"\x00\xff"}
    with tarfile.open(fileobj=io.BytesIO(packed(files, "root", 0.0))) as archive:
        extracted = {member.name: archive.extractfile(member).read() for member in archive}  # type: ignore[union-attr]
        assert {member.mode for member in archive} == {0o600}
    assert extracted == {f"root/{name}": content for name, content in files.items()}
