"""The client's type annotations satisfy the assertions in `client.py`."""

import subprocess
import sys
from pathlib import Path


def test_type_checker_accepts_a_program_that_uses_the_client():
    command = [sys.executable, "-m", "mypy", "--module", "tests.types.client"]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout
