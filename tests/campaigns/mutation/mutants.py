"""The kinds of mutants.

    statement    drops one statement, such as a call, a `raise`, an early `return` or a change of a field
    operand      drops one operand of an `and` or an `or`
    mutmut       changes an operator, a constant or an argument, as mutmut does

The first two remove a rule's second case, which is what tests most often lack.
"""

from __future__ import annotations

import ast
import copy
import difflib
import hashlib
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from tests.campaigns.mutation.functions import Definition, Function

SOURCES = (
    *(f"raftkv/{package}/**/*.py" for package in ("raft", "storage/journal", "node", "service")),
    *(f"raftkv/{package}/**/*.py" for package in ("backup", "access")),
    *(f"raftkv/{package}/**/*.py" for package in ("kv", "client", "objects")),
    "raftkv/api/etcd/services/auth.py",
    "raftkv/api/etcd/snapshot/*.py",
    "cluster/**/*.py",
)


@dataclass(frozen=True)
class Change:
    """`node` is what it changes, and `mutate` returns the changed function."""

    node: ast.stmt | ast.expr
    mutate: Callable[[], Definition]
    describe: Callable[[], str]


@dataclass(frozen=True)
class Mutant:
    """One change to a function. `name` stays the same when the rest of the file is edited."""

    name: str
    function: Function
    change: Change

    @property
    def line(self) -> int:
        return self.change.node.lineno

    def probes(self) -> tuple[str, str]:
        """Returns the probe of the change, and that of its statement. A test that fires only the second can
        notice at most that an operand's side effect is gone."""
        statement = _statement_at(self.function, self.line)
        return self.function.probe(self.change.node), self.function.probe(statement)

    def plant(self) -> None:
        self.function.replace(self.change.mutate())


def source_files() -> list[str]:
    paths = {path for pattern in SOURCES for path in Path().glob(pattern)}
    return sorted(str(path) for path in paths if path.name != "__main__.py")  # An import would run it.


def mutants_of(functions: list[Function], kinds: list[str]) -> Iterator[Mutant]:
    counts: Counter[str] = Counter()
    for function in functions:
        for kind in kinds:
            for change in KINDS[kind](function):
                place = f"{function.name}:{kind}"
                counts[place] += 1
                yield Mutant(f"{place}:{counts[place]}", function, change)


def sample(mutants: list[Mutant], size: int, seed: int) -> list[Mutant]:
    """Draws by the hash of each name, so that an edit elsewhere leaves most of a seed's sample as it is."""
    drawn = sorted(mutants, key=lambda mutant: hashlib.sha256(f"{seed} {mutant.name}".encode()).digest())
    return sorted(drawn[:size], key=lambda mutant: (mutant.function.path, mutant.line))


def _dropped_statements(function: Function) -> Iterator[Change]:
    """Leaves out what any test would notice, as it leaves a name undefined or a function without a result.
    Also leaves out what no test should: assertions and debug logs."""
    nodes = list(ast.walk(function.node))
    bindings = sorted(filter(_name_bound_by, nodes), key=_position, reverse=True)
    first_binding = {_name_bound_by(node): node for node in bindings}
    results = {node.body[-1] for node in nodes if isinstance(node, Definition)}

    def is_new(target: ast.expr) -> bool:
        if isinstance(target, ast.Attribute):
            return function.node.name == "__init__"
        if isinstance(target, ast.Tuple):
            return any(map(is_new, target.elts))
        return isinstance(target, ast.Name) and target is first_binding[target.id]

    def can_drop(node: ast.AST) -> bool:
        match node:
            case ast.Expr(ast.Constant() | ast.Call(ast.Attribute(attr="debug"))):
                return False
            case ast.Assign(targets):
                return not any(map(is_new, targets))
            case ast.Return():
                return node not in results
        return isinstance(node, ast.Expr | ast.AugAssign | ast.Delete | ast.Raise | ast.Break | ast.Continue)

    for node in sorted(filter(can_drop, nodes), key=_position):
        # As dead code, it still makes the function a generator, and keeps the variables of a closure.
        dead = ast.If(ast.Constant(False), [node], [])
        yield Change(node, partial(_with, function, node, dead), partial(_diff, node))


def _dropped_operands(function: Function) -> Iterator[Change]:
    conditions = [node for node in ast.walk(function.node) if isinstance(node, ast.BoolOp)]
    for node in sorted(conditions, key=_position):
        for operand in node.values:
            others = [other for other in node.values if other is not operand]
            rest = ast.BoolOp(node.op, others) if len(others) > 1 else others[0]
            changed = ast.IfExp(ast.Constant(True), rest, node)
            yield Change(operand, partial(_with, function, node, changed), partial(_diff, node, rest))


def _changes_by_mutmut(function: Function) -> Iterator[Change]:
    import libcst

    def mutate(mutation) -> Definition:
        original = mutation.contained_by_top_level_function
        mutated = original.deep_replace(mutation.original_node, mutation.mutated_node)
        return ast.parse(libcst.Module([mutated]).code).body[0]

    for mutation in _mutations_by_mutmut(function.path):
        line, node = mutation.source_span.start_line, mutation.original_node
        # mutmut puts "XX" around a string. Only a test that repeats a message word for word would notice.
        is_message = isinstance(node, libcst.SimpleString) and " " in node.raw_value.strip()
        is_inside = isinstance(mutation.contained_by_top_level_function, libcst.FunctionDef)
        if is_inside and function.node.lineno <= line <= function.node.end_lineno and not is_message:
            mutated = partial(mutate, mutation)
            yield Change(
                _statement_at(function, line), mutated, lambda new=mutated: _diff(function.node, new())
            )


@cache
def _mutations_by_mutmut(path: str) -> list:
    from mutmut.mutation.file_mutation import create_mutations  # slow to import

    return create_mutations(path, Path(path).read_text())[1]


KINDS = {"statement": _dropped_statements, "operand": _dropped_operands, "mutmut": _changes_by_mutmut}


def _with(function: Function, old: ast.AST, new: ast.AST) -> Definition:
    """Returns a copy of the function that has `new` in the place of `old`."""
    return copy.deepcopy(function.node, memo={id(old): ast.copy_location(new, old)})


def _statement_at(function: Function, line: int) -> ast.stmt:
    """Returns the innermost statement on this line, or the first one if the line is in the signature."""
    statements = [
        node for outer in function.node.body for node in ast.walk(outer) if isinstance(node, ast.stmt)
    ]
    around = [node for node in statements if node.lineno <= line <= node.end_lineno]
    return max(around, key=_position, default=statements[0])


def _name_bound_by(node: ast.AST) -> str | None:
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        return node.id
    return node.arg if isinstance(node, ast.arg) else None


def _position(node: ast.AST) -> tuple[int, int]:
    return node.lineno, node.col_offset


def _diff(before: ast.AST, after: ast.AST | None = None) -> str:
    old, new = (ast.unparse(node).splitlines() if node else [] for node in (before, after))
    changes = list(difflib.unified_diff(old, new, n=0, lineterm=""))[2:]
    return "\n".join(f"    {line[0]} {line[1:].strip()}" for line in changes if line[0] != "@")
