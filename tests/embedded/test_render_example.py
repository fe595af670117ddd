"""The manual's `render.py` makes its file no more readable than it was."""

import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

RENDER = Path(__file__).parents[2] / "docs/examples/render.py"
# Like an account that does not belong to the file's group, it cannot give a file to that group.
WITHOUT_THE_GROUP = """
import os, runpy, sys
def chown(*arguments):
    raise PermissionError
os.geteuid, os.chown = lambda: 1000, chown
runpy.run_path(sys.argv.pop(1))
"""


@pytest.mark.parametrize(
    ("before", "after", "is_written"),
    [(None, 0o600, True), (0o600, 0o600, True), (0o644, 0o644, True), (0o640, 0o640, False)],
)
def test_the_file_keeps_its_readers(raftkv_node, tmp_path, before, after, is_written) -> None:
    raftkv_node.client.put("shop/config/password", "secret")
    target = tmp_path / "config.json"
    if before is not None:
        target.write_text("{}")
        target.chmod(before)
    environment = os.environ | {"RAFTKV_ENDPOINTS": ",".join(raftkv_node.client.endpoints)}
    command = [sys.executable, "-c", WITHOUT_THE_GROUP, RENDER, "sh", "-c", "kill $PPID"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert stat.S_IMODE(target.stat().st_mode) == after
    assert (bool(json.loads(target.read_text())), b"PermissionError" in done.stderr) == (
        is_written,
        not is_written,
    )
