"""The mutants that mutmut generates for the code under test."""

from __future__ import annotations

import ast
import difflib
import hashlib
import importlib
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import libcst
from mutmut.mutation.file_mutation import Mutation, create_mutations

SOURCES = (
    *(f"raftkv/{package}/**/*.py" for package in ("raft", "journal", "disk", "peers", "node", "service")),
    *(f"raftkv/{package}/**/*.py" for package in ("values", "backup", "replicas", "access", "objects", "kv")),
    "raftkv/etcd/services/auth.py",
    "raftkv/etcd/snapshot/*.py",
    "cluster/**/*.py",
)


@dataclass(frozen=True)
class Mutant:
    """One change to a function or method. `name` stays the same when the rest of the file is edited."""

    name: str
    path: str
    class_name: str | None
    mutation: Mutation

    def lines(self) -> range:
        """Returns the lines of which a test must run at least one to notice the change."""
        span = self.mutation.source_span
        around = [
            node
            for node in ast.walk(ast.parse(Path(self.path).read_text()))
            if isinstance(node, ast.stmt) and node.lineno <= span.start_line <= node.end_lineno
        ]
        statement = max(around, key=lambda node: node.lineno)
        is_default_argument = isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef)
        return range(statement.lineno, 1 + (statement.end_lineno if is_default_argument else span.end_line))

    def diff(self) -> str:
        before, after = (_code(function).splitlines() for function in (self._original, self._mutated))
        changes = list(difflib.unified_diff(before, after, n=0, lineterm=""))[2:]
        return "\n".join(f"    {line[0]} {line[1:].strip()}" for line in changes if line[0] != "@")

    def plant(self) -> None:
        """Changes the function object itself, so that modules that have already imported it are affected."""
        module = importlib.import_module(
            self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        )
        owner, definition = module, self._mutated
        if self.class_name:
            owner = getattr(module, self.class_name)
            # `super()` compiles only inside a class.
            definition = libcst.ClassDef(libcst.Name(self.class_name), libcst.IndentedBlock([definition]))
        scope = dict(vars(module))
        exec(compile(_code(definition), self.name, "exec"), scope)  # inherits `from __future__`
        if self.class_name:
            scope = vars(scope[self.class_name])
        name = self._original.name.value
        function, mutated = inspect.unwrap(vars(owner)[name]), inspect.unwrap(scope[name])
        # A mutant that removes the only `super()` lacks the `__class__` cell that the function has.
        function.__code__ = mutated.__code__.replace(co_freevars=function.__code__.co_freevars)
        function.__defaults__, function.__kwdefaults__ = mutated.__defaults__, mutated.__kwdefaults__

    @property
    def _original(self) -> libcst.FunctionDef:
        return self.mutation.contained_by_top_level_function

    @property
    def _mutated(self) -> libcst.FunctionDef:
        return self._original.deep_replace(self.mutation.original_node, self.mutation.mutated_node)


def source_files() -> list[str]:
    return sorted({str(path) for pattern in SOURCES for path in Path().glob(pattern)})


def sample(mutants: list[Mutant], size: int, seed: int) -> list[Mutant]:
    """Draws by the hash of each name, so that an edit elsewhere leaves most of a seed's sample as it is."""
    return sorted(mutants, key=lambda mutant: hashlib.sha256(f"{seed} {mutant.name}".encode()).digest())[
        :size
    ]


def mutants_of(path: str) -> Iterator[Mutant]:
    module, mutations, _, _ = create_mutations(path, Path(path).read_text())
    classes = [node for node in module.body if isinstance(node, libcst.ClassDef)]
    class_names = {member: node.name.value for node in classes for member in node.body.body}
    counts: dict[str, int] = {}
    for mutation in mutations:
        function = mutation.contained_by_top_level_function
        if not isinstance(function, libcst.FunctionDef) or _rewords_a_message(mutation):
            continue
        class_name = class_names.get(function)
        place = (
            f"{path}:{class_name}.{function.name.value}" if class_name else f"{path}:{function.name.value}"
        )
        counts[place] = counts.get(place, 0) + 1
        yield Mutant(f"{place}:{counts[place]}", path, class_name, mutation)


def _rewords_a_message(mutation: Mutation) -> bool:
    """mutmut puts "XX" around a string. Only a test that repeats a message word for word would notice."""
    node = mutation.original_node
    return isinstance(node, libcst.SimpleString) and " " in node.raw_value.strip()


def _code(definition: libcst.BaseCompoundStatement) -> str:
    return libcst.Module([definition]).code
