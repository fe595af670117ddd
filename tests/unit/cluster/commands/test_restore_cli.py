"""Tests for the arguments of `raftkv backup restore`, which are validated before anything is written."""

from __future__ import annotations

from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from cluster.cli import cli
from cluster.commands.backups.store_options import _parse_time_ms
from raftkv.backup.buckets.urls import open_bucket
from tests.unit.backup_samples import Source

MEMBER = ("--member", "n1=127.0.0.1:8401,http://127.0.0.1:8400")


@pytest.mark.parametrize(
    ("text", "time_ms"),
    [
        ("2026-01-02T03:04:05Z", 1_767_323_045_000),
        ("2026-01-02T03:04:05.678+00:00", 1_767_323_045_678),
        ("2026-01-02T05:04:05+02:00", 1_767_323_045_000),
        ("1767323045.5", 1_767_323_045_500),
        (None, None),
    ],
)
def test_times_are_iso_8601_or_unix_seconds(text: str | None, time_ms: int | None) -> None:
    assert _parse_time_ms(click.Context(cli), click.Option(["--to-time"]), text) == time_ms


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("--to-time", "yesterday"), "neither ISO 8601"),
        (("--to-time", "1767323045500"), "nor Unix seconds"),
        (("--to-time", "2026-01-02T03:04:05"), "names no time zone"),
        (("--to-time", "inf"), "nor Unix seconds"),
        (("--to-revision", "0"), "--to-revision"),
        (("--only", "n1"), "--only needs --member"),
        ((*MEMBER, "--member", "n2=h:1,http://h:2", "--only", "n1"), "--new-cluster-id"),
        ((*MEMBER, "--only", "n9", "--new-cluster-id", "ab" * 16), "not one of n1"),
        (("--new-cluster-id", "abc"), "32 hex digits"),
        ((*MEMBER, "--nodes", "3"), "--member names the members"),
        (("--member", "n1"), "--member"),
    ],
)
def test_a_usage_error_is_reported_and_creates_nothing(
    tmp_path: Path, words: tuple[str, ...], expected: str
) -> None:
    store, data_dir = (tmp_path / "store").as_uri(), tmp_path / "data"
    result = CliRunner().invoke(cli, ["restore", "--from", store, "--data-dir", str(data_dir), *words])
    assert result.exit_code == 2
    assert expected in result.output
    assert not data_dir.exists()


@pytest.mark.parametrize(
    ("url", "exit_code", "expected"),
    [
        ("http://example.org", 2, "rados://POOL/NAMESPACE"),
        ("file:///nowhere/at/all", 3, "no snapshot and no log"),
    ],
)
def test_an_empty_store_is_reported(tmp_path: Path, url: str, exit_code: int, expected: str) -> None:
    words = ["restore", "--from", url, "--data-dir", str(tmp_path / "data"), *MEMBER]
    result = CliRunner().invoke(cli, words)
    assert result.exit_code == exit_code, result.output
    assert expected in result.output
    assert not (tmp_path / "data").exists()


def test_config_file_supplies_store_key_members_and_directory(tmp_path):
    url, key = (tmp_path / "store").as_uri(), bytes(range(32))
    source = Source(tmp_path, bucket=open_bucket(url, {}, [key]))
    source.archive(20)
    for name, text in {"keys": key.hex(), "secret": "s" * 32}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)
    (tmp_path / "n2.toml").write_text(
        f"""
        name = "n2"
        data_dir = "{tmp_path}/data"
        secret_file = "{tmp_path}/secret"
        backup_key_file = "{tmp_path}/keys"
        snapshots = "{url}"
        member = ["n1=[::1]:1,http://[::1]:2", "n2=b:1,http://b:2"]
        """
    )
    words = ["restore", "--config", str(tmp_path / "n2.toml"), "--new-cluster-id", "ab" * 16]
    result = CliRunner().invoke(cli, words, env=dict.fromkeys(["RAFTKV_CEPH_USER"]))
    assert result.exit_code == 0, result.output
    assert f"revision {source.machine(20).revision}" in result.output
    assert "1 of 2 members" in result.output
    assert '"n2"' in (tmp_path / "data" / "identity.json").read_text()
