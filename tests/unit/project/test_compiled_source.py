"""The modules that mypyc compiles avoid what it gets wrong. See CONTRIBUTING.md."""

from __future__ import annotations

import ast
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
COMPILED = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["raftkv"]["compiled-modules"]
SUSPENSIONS = (ast.Await, ast.AsyncFor, ast.AsyncWith, ast.Yield, ast.YieldFrom)


def suspensions_during_exceptions(source: str) -> list[int]:
    """Returns the lines that may suspend while an exception is being handled.

    mypyc 2.4.1 keeps that exception in the thread, and not in the coroutine. So other tasks see it and
    replace it, and the coroutine later raises another request's error, or breaks its task.
    """
    lines = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Try):
            for part in (*node.handlers, *node.finalbody):
                lines += [inner.lineno for inner in ast.walk(part) if isinstance(inner, SUSPENSIONS)]
        elif isinstance(node, ast.AsyncWith):  # The exit of a timeout never suspends.
            managers = [ast.unparse(item.context_expr) for item in node.items]
            lines += [node.lineno for manager in managers if not manager.startswith("asyncio.timeout(")]
    return lines


@pytest.mark.parametrize("file", COMPILED)
def test_compiled_code_does_not_suspend_while_it_handles_an_exception(file: str) -> None:
    assert suspensions_during_exceptions((ROOT / file).read_text()) == []


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("try: await a()\nexcept OSError: b()\nelse: await c()\nfinally: d()", []),
        ("async with asyncio.timeout(1): await a()", []),
        ("try: a()\nexcept OSError:\n    if b: await c()", [3]),
        ("try: a()\nfinally: await b()", [2]),
        ("async with aclosing(a): b()", [1]),
    ],
)
def test_such_suspensions_are_found(source: str, lines: list[int]) -> None:
    assert suspensions_during_exceptions(source) == lines


def test_long_jobs_of_threads_stay_interpreted() -> None:
    """A compiled loop never releases the interpreter's lock, so it would stop the heartbeats."""
    with_long_jobs = (
        "raftkv/kv/",
        "raftkv/storage/journal/",
        "raftkv/storage/snapshot/",
        "raftkv/backup/",
        "raftkv/backup/tiered/",
    )
    decodes_one_entry = "raftkv/kv/command.py"
    assert [file for file in COMPILED if file.startswith(with_long_jobs)] == [decodes_one_entry]
