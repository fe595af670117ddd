"""The type annotations of the client and of replicated objects satisfy the assertions in this folder."""

import inspect
import re
import subprocess
import sys
from pathlib import Path

import pysyncobj.batteries
import pytest

from raftkv.objects import typed
from tests.documentation.examples import EXAMPLE_FILES, blocks

# The examples annotate only what their frameworks require. Their calls to the client are still checked.
WITHOUT_ANNOTATIONS = "# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls\n"


def test_type_checker_accepts_a_program_that_uses_the_client():
    command = [sys.executable, "-m", "mypy", "-m", "tests.types.client", "-m", "tests.types.objects"]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout


@pytest.mark.slow
def test_type_checker_accepts_the_examples_of_the_manual(tmp_path):
    root = Path(__file__).parents[2]
    for file in EXAMPLE_FILES.glob("*.py"):
        (tmp_path / file.name).write_text(WITHOUT_ANNOTATIONS + file.read_text())
    for page in (root / "docs").rglob("*.md"):
        for block in blocks(page.read_text()):
            if block.language == "python":
                name = block.file or f"{page.parent.name}_{page.stem}_line_{block.line}.py".replace("-", "_")
                (tmp_path / name).write_text(WITHOUT_ANNOTATIONS + block.text)
    result = subprocess.run(
        [sys.executable, "-m", "mypy", tmp_path], cwd=root, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize("name", [name for name in vars(pysyncobj.batteries) if name.startswith("Repl")])
def test_each_battery_is_pysyncobjs_own_and_has_all_its_methods_declared(name):
    battery = getattr(pysyncobj.batteries, name)
    assert getattr(typed, name) is battery
    declared_as = "_Queue" if "Queue" in name else name
    declaration = inspect.getsource(typed).partition(f"class {declared_as}")[2].partition("class ")[0]
    methods = {method for method in vars(battery) if not re.match(r"_|.*_v\d+$", method)}
    assert set(re.findall(r"(?m)^ {8}(?:def )?+([a-z]\w*)", declaration)) == methods
