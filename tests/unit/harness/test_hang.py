"""A hanging test is aborted with its location, and the other tests still run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
CONFTEST = """
import tests.conftest
from tests.conftest import pytest_runtest_call, pytest_runtest_setup, pytest_runtest_teardown
tests.conftest.TEST_HANG_S = 2
"""
TESTS = """
import asyncio, threading, time
import pytest, uvloop

def test_a_thread():
    threading.Thread(target=a_thread_that_sleeps, daemon=True).start()
    threading.Event().wait()

def a_thread_that_sleeps():
    time.sleep(1000)

def test_a_loop():
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(asyncio.sleep(1000))

@pytest.fixture
def slow_to_end():
    yield
    time.sleep(1000)

def test_a_fixture(slow_to_end):
    pass

def test_the_next():
    pass
"""


@pytest.mark.slow
def test_a_hanging_test_is_aborted_and_the_others_run(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_some.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", tmp_path]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert "2 failed, 2 passed, 1 error" in result.stdout, result.stdout + result.stderr
    assert "in a_thread_that_sleeps" in result.stdout
