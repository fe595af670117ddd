"""The scripts run as documented, whichever Python comes first on the PATH."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).parents[3] / "scripts"


@pytest.mark.slow  # In a fresh clone, it installs the packages for development.
def test_a_script_finds_its_packages_under_the_system_python() -> None:
    python = Path(sys.base_prefix) / "bin" / "python3"
    result = subprocess.run(
        [python, SCRIPTS / "campaigns/nemesis.py", "--help"], capture_output=True, text=True
    )
    assert (result.returncode, "--minutes" in result.stdout) == (0, True), result.stderr


def test_every_script_that_needs_packages_imports_installed() -> None:
    texts = {path.name: path.read_text() for path in SCRIPTS.rglob("*.py") if os.access(path, os.X_OK)}
    need = {
        name
        for name, text in texts.items()
        if re.search(r"^ *from (raftkv|cluster|tests|loadtest)", text, re.M)
    }
    assert need == {
        name for name, text in texts.items() if re.search(r"^(import|from) installed", text, re.M)
    }
