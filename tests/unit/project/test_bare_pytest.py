"""pytest without the project's packages says how to get them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.slow
def test_the_missing_packages_and_the_command_are_named(tmp_path: Path) -> None:
    for name in ("pytest", "_pytest", "py.py", "pluggy", "iniconfig", "packaging", "pygments"):
        (tmp_path / name).symlink_to(Path(pytest.__file__).parents[1] / name)
    command = [sys.executable, "-S", "-m", "pytest", "--collect-only"]
    result = subprocess.run(command, cwd=ROOT, env={"PYTHONPATH": tmp_path}, capture_output=True, text=True)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert "pytest-asyncio, hypothesis" in result.stderr
    assert "pip install -e '.[test]'" in result.stderr
