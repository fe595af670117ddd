"""The full h2spec conformance suite. It needs Go, which fetches h2spec as a module."""

from __future__ import annotations

import asyncio
import os
import re
from asyncio.subprocess import PIPE, STDOUT
from pathlib import Path

import pytest

from raftkv.config.limits import Limits
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import start_node
from tests.support.certificates import Certificates

H2SPEC = "github.com/summerwind/h2spec/cmd/h2spec@latest"


@pytest.mark.slow
@pytest.mark.needs("go")
@pytest.mark.soak
async def test_h2spec_passes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs over TLS, because the plaintext port treats anything other than HTTP/2 as HTTP/1.1."""
    # h2spec exceeds the first limit on streams that it was told, which could have risen on a busy machine.
    monkeypatch.setattr("raftkv.api.http.http2.LONG_LIVED_S", float("inf"))
    install = await asyncio.create_subprocess_exec(
        "go", "install", H2SPEC, env={**os.environ, "GOBIN": str(tmp_path)}, stdout=PIPE, stderr=STDOUT
    )
    output, _ = await install.communicate()
    assert install.returncode == 0, output.decode()
    node = await start_node(Limits(), security=Security(Certificates(tmp_path).api()))
    address = ["-h", "127.0.0.1", "-p", str(node.api.port), "-t", "-k", "-o", "20"]
    h2spec = await asyncio.create_subprocess_exec(tmp_path / "h2spec", *address, stdout=PIPE)
    output, _ = await h2spec.communicate()
    await node.api.close()
    counts = re.search(r"(\d+) tests, (\d+) passed, (\d+) skipped, (\d+) failed", output.decode())
    assert counts is not None
    assert int(counts[1]) > 140
    assert counts.groups()[1:] == (counts[1], "0", "0"), output.decode().partition("Failures:")[2]
