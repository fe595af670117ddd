"""Runs that share a `--passed` file repeat no test that has passed, and leave out no other."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import os, pytest
from tests.support.seeds import sample

FIRST = os.environ["RUN"] == "first"

@pytest.fixture
def resource():
    yield
    assert not FIRST

def test_all_seeds(): assert sample(100) == 100
def test_failure(): assert not FIRST
def test_teardown(resource): pass
@pytest.mark.skipif(FIRST, reason="")
def test_skipped(): pass
@pytest.mark.slow
def test_slow(): pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("processes", ["0", "1"])
def test_the_second_run_has_exactly_the_tests_that_did_not_pass(processes, tmp_path):
    def run(name, *options):
        plugins = ("xdist", "tests.support.groups", "tests.support.durations")
        command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", *(f"-p{p}" for p in plugins)]
        command += ["-rp", "-n", processes, "--passed=passed", *options]
        variables = {**os.environ, "RUN": name, "PYTHONPATH": str(Path(__file__).parents[3])}
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True).stdout

    (tmp_path / "test_any.py").write_text(TESTS)
    assert "PASSED test_any.py::test_all_seeds" in run("first")
    output = run("second", "--all")
    assert re.findall(r"PASSED test_any.py::test_(\w+)", output) == ["failure", "teardown", "skipped", "slow"]
    assert re.search(r"(?m)^ +\d+ +\d+  test_any.py$", output)
