"""A pytest plugin that says what to install, where pytest would only name the first import that fails."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Iterator
from importlib.metadata import distributions
from pathlib import Path

import pytest

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text(encoding="utf-8"))["project"]


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    if advice := _advice(["raftkv", "pytest-asyncio", "hypothesis", *PROJECT["dependencies"]]):
        raise pytest.UsageError(advice)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    """Only some tests need the other packages, so their absence doesn't prevent a run."""
    if exitstatus and (advice := _advice(requirements_of("test"))):
        terminalreporter.write_line(advice, red=True)


def requirements_of(extra: str) -> Iterator[str]:
    """Yields the requirements of an extra, including those of the extras that it refers to."""
    for requirement in PROJECT["optional-dependencies"][extra]:
        if included := re.fullmatch(r"raftkv\[(.*)\]", requirement):
            for other in included[1].split(","):
                yield from requirements_of(other)
        else:
            yield requirement


def _advice(requirements: Iterable[str]) -> str | None:
    names = dict.fromkeys(re.split(r"[^\w-]", requirement)[0] for requirement in requirements)
    missing = [name for name in names if not list(distributions(name=name))]
    if not missing:
        return None
    return (
        f"The tests need packages that are not installed: {', '.join(missing)}.\n"
        "Run scripts/test, which installs them into .venv. In your own environment: pip install -e '.[test]'"
    )
