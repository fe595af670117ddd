"""Finds the tests of a release that today's suite does not repeat.

Today's suite repeats a test if the same file has the same statements for it, and for everything in `tests/`
that it uses: helpers, constants, fixtures, markers and imports. Every doubt counts as a change, because that
only costs time. In particular, a test that uses `__file__` may read files that have changed.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

IMPLICIT = ""  # in place of a name: the statements that affect a module's tests without being named
WHOLE_MODULE = "*"


Place = tuple[str, str]  # a module's path within its source tree, and a name in that module


def changed_tests(released: Path, today: Path, file: Path) -> set[str]:
    """Returns top-level names of `file`, which is relative to both source trees."""
    changed = set()
    for name in _statements(released, str(file)):
        if name.startswith(("test", "Test")):
            used = _used_by(released, file, name)
            if used != _used_by(today, file, name) or any("__file__" in text for text in used.values()):
                changed.add(name)
    return changed


def _used_by(root: Path, file: Path, test: str) -> dict[Place, str]:
    """Returns the source of every name that the test can reach."""
    with_fixtures = [str(file), *(str(folder / "conftest.py") for folder in file.parents)]
    pending = [(str(file), test), *((module, IMPLICIT) for module in with_fixtures)]
    used = {}
    while pending:
        if (place := pending.pop()) not in used:
            used[place], places, fixtures = _definition(root, *place)
            pending += places
            for module in with_fixtures:
                pending += [(module, name) for name in _statements(root, module).keys() & fixtures]
    return {place: source for place, source in used.items() if source}


@cache
def _definition(root: Path, module: str, name: str) -> tuple[str, set[Place], set[str]]:
    """Returns the source of a name, the places that it refers to, and the words that could name a fixture."""
    defined = _statements(root, module)
    statements, places, fixtures = defined.get(name, []), {(module, IMPLICIT)}, set()
    for node in (node for statement in statements for node in ast.walk(statement)):
        match node:
            case ast.Name(id="globals"):
                places.add((module, WHOLE_MODULE))
            case ast.Name(id=other) if other in defined:
                places.add((module, other))
            case ast.arg(arg=word) | ast.Constant(value=str(word)) if word.isidentifier():
                fixtures.add(word)
            case ast.Import() | ast.ImportFrom():
                places.update(_imported(node))
    return "\n".join(map(ast.unparse, statements)), places, fixtures


def _imported(node: ast.Import | ast.ImportFrom) -> Iterator[Place]:
    """Yields every place in `tests/` that the import could refer to."""
    for alias in node.names:
        if isinstance(node, ast.Import):
            places = {alias.name: WHOLE_MODULE}
        else:
            assert not node.level, "the tests use only absolute imports"
            places = {node.module: alias.name, f"{node.module}.{alias.name}": WHOLE_MODULE}
        for module, name in places.items():
            if (path := module.replace(".", "/")).startswith("tests/"):
                yield from ((f"{path}.py", name), (f"{path}/__init__.py", name))


@cache
def _statements(root: Path, module: str) -> dict[str, list[ast.stmt]]:
    """Returns a module's top-level statements by the name that they define."""
    body = _body(root / module)
    found = defaultdict(list, {WHOLE_MODULE: body})
    for statement in body:
        match statement:
            case ast.Expr(value=ast.Constant()):
                pass
            case ast.Import() | ast.ImportFrom():
                for alias in statement.names:
                    alone = type(statement)(**vars(statement) | {"names": [alias]})
                    found[alias.asname or alias.name.partition(".")[0]].append(alone)
                    if any(_is_imported_fixture(root, *place) for place in _imported(alone)):
                        found[IMPLICIT].append(alone)
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.ClassDef(name=name)
                | ast.Assign(targets=[ast.Name(id=name)])
                | ast.AnnAssign(target=ast.Name(id=name))
            ):
                found[name].append(statement)
                if _is_implicit(name, statement):
                    found[IMPLICIT].append(statement)
            case _:
                found[IMPLICIT].append(statement)
    return found


def _is_imported_fixture(root: Path, module: str, name: str) -> bool:
    """Importing an automatic fixture activates it."""
    functions = (each for each in _body(root / module) if getattr(each, "name", None) == name)
    return any(_is_implicit(name, each) for each in functions)


@cache
def _body(file: Path) -> list[ast.stmt]:
    return ast.parse(file.read_text()).body if file.exists() else []


def _is_implicit(name: str, statement: ast.stmt) -> bool:
    decorators = " ".join(map(ast.unparse, getattr(statement, "decorator_list", ())))
    return (
        name in ("pytestmark", "pytest_generate_tests") or "autouse=" in decorators or "name=" in decorators
    )
