"""The manual's `render.py` makes its file no more readable than it was."""

import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

RENDER = Path(__file__).parents[2] / "docs/examples/render.py"
# The account cannot give a file to another owner or group, like root in a container without capabilities.
WITHOUT_CHOWN = """
import os, runpy, sys
def chown(path, *ids):
    if ids != (-1, -1):
        raise PermissionError
user = int(sys.argv.pop(1))
os.geteuid, os.chown = lambda: user, chown
runpy.run_path(sys.argv.pop(1))
"""


@pytest.mark.parametrize(
    ("user", "before", "after", "is_written"),
    [
        (1000, None, 0o600, True),
        (1000, 0o600, 0o600, True),
        (1000, 0o644, 0o644, True),
        (1000, 0o640, 0o640, False),
        (0, 0o644, 0o644, True),
        (0, 0o600, 0o600, False),
    ],
)
def test_the_file_keeps_its_readers(raftkv_node, tmp_path, user, before, after, is_written) -> None:
    raftkv_node.client.put("shop/config/password", "secret")
    target = tmp_path / "config.json"
    if before is not None:
        target.write_text("{}")
        target.chmod(before)
    environment = os.environ | {"RAFTKV_ENDPOINTS": ",".join(raftkv_node.client.endpoints)}
    command = [sys.executable, "-c", WITHOUT_CHOWN, str(user), RENDER, "sh", "-c", "kill $PPID"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert stat.S_IMODE(target.stat().st_mode) == after
    assert (bool(json.loads(target.read_text())), b"PermissionError" in done.stderr) == (
        is_written,
        not is_written,
    )
