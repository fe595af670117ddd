"""The client's type annotations say what `client.py` expects of them."""

import subprocess
import sys
from pathlib import Path


def test_type_checker_accepts_a_program_that_uses_the_client():
    command = [sys.executable, "-m", "mypy", "--module", "tests.types.client"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
