"""raftkv works with the lowest and with the newest versions that pyproject.toml allows.

All other tests run with the locked versions, but an application that installs raftkv has its own.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.authorities import download_environment

ROOT = Path(__file__).parents[2]
WHEELS_ONLY = ("--only-binary=:all:", "--no-binary=pysyncobj")  # as in scripts/generate/lock

# Together, these use every dependency.
TESTS = (
    "cluster/test_cli_on_nodes.py",  # click, uvloop, zstandard, msgspec
    "contract/test_certificates.py",  # cryptography
    "contract/test_identities.py",  # pyjwt
    "contract/test_spans.py",  # opentelemetry, requests
    "embedded/test_objects.py",  # pysyncobj
    "etcd/test_calls.py",  # protobuf
    "etcd/test_stored_auth.py",  # bcrypt
    "unit/client/test_client.py",  # aiohttp
    "unit/backup/buckets/test_encrypted.py",  # cryptography
    "unit/api/wire/test_header_blocks.py",  # hpack
    "unit/cluster/test_import_formats.py",  # pyyaml, python-dotenv, javaproperties, tomlkit
    "unit/test_metrics.py",  # prometheus-client
    "unit/backup/buckets/test_s3_settings.py",  # boto3
)


def test_every_listed_file_exists() -> None:
    assert [name for name in TESTS if not (ROOT / "tests" / name).exists()] == []


@pytest.mark.soak
@pytest.mark.parametrize("resolution", ["lowest-direct", "highest"])
def test_the_ends_of_each_range_work(resolution: str, tmp_path: Path) -> None:
    def uv(*arguments: str | Path) -> None:
        subprocess.run(
            [sys.executable, "-m", "uv", *arguments], cwd=ROOT, env=download_environment(), check=True
        )

    versions, python = tmp_path / "versions.txt", tmp_path / "venv/bin/python"
    uv("venv", "--python", sys.executable, tmp_path / "venv")
    options = ("--python", python, *WHEELS_ONLY)
    wanted = ("pyproject.toml", "--extra=otel", "--extra=s3", f"--resolution={resolution}")
    uv("pip", "compile", *options, *wanted, "--no-annotate", "--output-file", versions)
    uv("pip", "install", *options, "--requirements", versions, "--editable", ".[test]")

    # Old libraries use what has since been deprecated, which harms no user.
    command = [python, "-m", "pytest", "-q", "--tb=short", "-Wdefault::DeprecationWarning"]
    subprocess.run([*command, *(f"tests/{name}" for name in TESTS)], cwd=ROOT, check=True)
