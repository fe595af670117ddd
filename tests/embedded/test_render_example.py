"""The manual's `render.py` neither gives its file a reader nor takes one away."""

import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

RENDER = Path(__file__).parents[2] / "docs/examples/render.py"
ROOT, SELF, OTHER = 0, 1000, 1001
# Runs it as the user SELF, who is not in the file's group. The first argument is the file's owner.
AS_PLAIN_USER = f"""
import os, pathlib, runpy, sys, types
def chown(path, owner, group):
    if owner not in (-1, {SELF}) or group != -1:
        raise PermissionError
owner, os.chown = int(sys.argv.pop(1)), chown
def status(path, **_):
    return types.SimpleNamespace(st_mode=os.stat(path).st_mode, st_uid=owner, st_gid=7)
pathlib.Path.stat = status
runpy.run_path(sys.argv.pop(1))
"""


@pytest.mark.parametrize(
    ("owner", "mode", "is_written"),
    [
        (SELF, None, True),
        (SELF, 0o600, True),
        (ROOT, 0o600, True),
        (OTHER, 0o644, True),
        (OTHER, 0o600, False),
        (SELF, 0o640, False),
    ],
)
def test_the_file_keeps_its_readers(raftkv_node, tmp_path, owner, mode, is_written) -> None:
    raftkv_node.client.put("shop/config/password", "secret")
    target = tmp_path / "config.json"
    if mode is not None:
        target.write_text("{}")
        target.chmod(mode)
    environment = os.environ | {"RAFTKV_ENDPOINTS": ",".join(raftkv_node.client.endpoints)}
    command = [sys.executable, "-c", AS_PLAIN_USER, str(owner), RENDER, "sh", "-c", "kill $PPID"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert stat.S_IMODE(target.stat().st_mode) == (mode or 0o600)
    assert bool(json.loads(target.read_text())) == is_written
    assert (b"PermissionError" in done.stderr) != is_written
