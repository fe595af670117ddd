"""Finds the tests of a release that today's suite does not repeat.

Today's suite repeats a test if its file has the same statements for it, and for everything in `tests/` that
it uses: helpers, constants, fixtures, markers and imports. The files below each path that it derives from
`__file__` must be the same too. Every doubt counts as a change, because that only costs time.
"""

from __future__ import annotations

import ast
import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

# The gate takes only these from the release. Any other file that a released test reads is today's.
RELEASED_PATHS = ("tests", "docs", "README.md", "pyproject.toml")
# The internal packages and test modules that have moved since the latest release. Without an entry, the tests
# that use them count as changed. Never list a public module, because moving one is a break.
MOVED = {
    "raftkv.replicas": "raftkv.backup_repair",
    "raftkv.values": "raftkv.tiered",
    "tests.unit.replicas": "tests.unit.backup_repair",
    "tests.unit.values": "tests.unit.tiered",
    **{
        f"tests.embedded.test_{name}": f"tests.commands.test_{name}"
        for name in ("key_commands", "low_limits", "prune", "revert", "undo")
    },
}

IMPLICIT = ""  # in place of a name: the statements that affect a module's tests without being named
WHOLE_MODULE = "*"

# For example, `Path(__file__).parents[2] / 'docs' / 'api.md'`.
_LITERAL_PATH = re.compile(r"Path\(__file__\)(?:\.resolve\(\))?\.parent(?:s\[(\d)]|\b)((?: / '[\w./-]+')*)")
_LEAVES_A_PATH = re.compile(r"\.(parents?|with_name|with_stem|with_suffix)\b|dirname|['/]\.\.['/]")
_FIXTURE_BY_STRING = re.compile("usefixtures|getfixturevalue|fixturenames")

Place = tuple[str, str]  # a module's path within its source tree, and a name in that module


def changed_tests(released: Path, today: Path, file: Path) -> set[str]:
    """Returns top-level names of `file`, which is relative to the released source tree."""
    tests = (name for name in _statements(released, str(file)) if name.startswith(("test", "Test")))
    return {test for test in tests if not _is_repeated(released, today, file, test)}


def _is_repeated(released: Path, today: Path, file: Path, test: str) -> bool:
    moved = Path(_moved(str(file), "/"))
    before, now = _used_by(released, file, test), _used_by(today, moved, test)
    expected = {
        (_moved(module, "/"), name): re.sub(
            r"(?<=from )\S+(?= import )", lambda old: _moved(old[0], "."), source
        )
        for (module, name), source in before.items()
    }
    # The new folder of a moved file may import the fixtures of the old one.
    kept_fixture = f"from {'.'.join(file.parent.parts)}.conftest import "
    actual = {
        (module, name): source
        for (module, name), source in now.items()
        if (module, source) != (str(moved.with_name("conftest.py")), kept_fixture + name)
    }
    return actual == expected and _files_read(released, before) == _files_read(today, now)


def _moved(module: str, separator: str) -> str:
    for old, new in MOVED.items():
        if found := re.match(re.escape(old.replace(".", separator)) + r"\b", module):
            return new.replace(".", separator) + module[found.end() :]
    return module


def _files_read(root: Path, used: dict[Place, str]) -> dict[Path, set[tuple[Path, bytes]]]:
    """Returns the contents of each path that the source derives from `__file__`, or in doubt of the tree."""
    paths = {
        Path(module).parents[int(levels or 0)].joinpath(*re.findall("'(.*?)'", names))
        for (module, _), source in used.items()
        for levels, names in _LITERAL_PATH.findall(source)
    }
    rest = _LITERAL_PATH.sub(r"\2", "\n".join(used.values()))
    if "__file__" in rest or (paths and _LEAVES_A_PATH.search(rest)):
        paths = {Path()}
    return {path: _digests(root, path) for path in paths}


@cache
def _digests(root: Path, path: Path) -> set[tuple[Path, bytes]]:
    if not path.parts:
        return set().union(*(_digests(root, Path(name)) for name in RELEASED_PATHS))
    files = (root / path, *(root / path).rglob("*")) if path.parts[0] in RELEASED_PATHS else ()
    return {
        (file.relative_to(root), hashlib.sha256(file.read_bytes()).digest())
        for file in files
        if file.is_file() and "__pycache__" not in file.parts
    }


def _used_by(root: Path, file: Path, test: str) -> dict[Place, str]:
    """Returns the source of every name that the test can reach."""
    with_fixtures = [str(file), *(str(folder / "conftest.py") for folder in file.parents)]
    pending = [(str(file), test), *((module, IMPLICIT) for module in with_fixtures)]
    used, strings, takes_strings = {}, set(), False
    while pending:
        if (place := pending.pop()) not in used:
            used[place], places, fixtures, words = _definition(root, *place)
            pending += places
            strings |= words
            takes_strings |= bool(_FIXTURE_BY_STRING.search(used[place]))
            if takes_strings:
                fixtures, strings = fixtures | strings, set()
            for module in with_fixtures:
                pending += [(module, name) for name in _statements(root, module).keys() & fixtures]
    return {place: source for place, source in used.items() if source}


@cache
def _definition(root: Path, module: str, name: str) -> tuple[str, set[Place], set[str], set[str]]:
    """Returns the source of a name, the places that it refers to, and its parameters and one-word strings."""
    defined = _statements(root, module)
    statements, places, parameters, words = defined.get(name, []), {(module, IMPLICIT)}, set(), set()
    for node in (node for statement in statements for node in ast.walk(statement)):
        match node:
            case ast.Name(id="globals"):
                places.add((module, WHOLE_MODULE))
            case ast.Name(id=other) if other in defined:
                places.add((module, other))
            case ast.arg(arg=word):
                parameters.add(word)
            case ast.Constant(value=str(word)) if word.isidentifier():
                words.add(word)
            case ast.Import() | ast.ImportFrom():
                places.update(_imported(node))
    return "\n".join(map(ast.unparse, statements)), places, parameters, words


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
