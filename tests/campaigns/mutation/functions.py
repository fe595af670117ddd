"""The functions under test, and how to change their code in the running process."""

from __future__ import annotations

import ast
import builtins
import copy
import gc
import hashlib
import importlib
import os
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from types import CodeType, FunctionType

Definition = ast.FunctionDef | ast.AsyncFunctionDef

reached: set[str] = set()  # the probes that have fired
_objects: dict[str, list[FunctionType]] = defaultdict(list)  # by source file


@dataclass(frozen=True, eq=False)
class Function:
    """A function or method, with the functions that are nested in it."""

    path: str
    class_name: str | None
    node: Definition

    @cached_property
    def name(self) -> str:
        return f"{self.path}:{'.'.join(filter(None, (self.class_name, self.node.name)))}"

    def probe(self, node: ast.stmt | ast.expr) -> str:
        """Names a statement or an operand. The name changes only if this function does."""
        return f"{self._version}:{node.lineno - self.node.lineno}:{node.col_offset}:{type(node).__name__}"

    def probes(self) -> set[str]:
        return {self.probe(node) for node in ast.walk(self.node) if isinstance(node, ast.stmt | ast.expr)}

    def plant_probes(self) -> None:
        """From now on, `reached` gets each statement that runs, and each operand that decides a condition.
        Unlike a tracer, this does not slow down any other code."""
        self.replace(_Probing(self).generic_visit(copy.deepcopy(self.node)))

    def replace(self, node: Definition) -> None:
        """Changes the function objects themselves, so that whoever already holds one is affected."""
        codes = {code.co_qualname: code for code in _nested(self._compile(node))}
        first_line = min(each.lineno for each in (self.node, *self.node.decorator_list))
        for function in _objects[self.path]:
            old = function.__code__
            new = codes.get(old.co_qualname)
            if new and first_line <= old.co_firstlineno <= self.node.end_lineno and old.co_name != "<lambda>":
                if old.co_firstlineno == first_line:
                    # A mutant that removes the only `super()` lacks the function's `__class__` cell.
                    function.__code__ = new.replace(co_freevars=old.co_freevars)
                    if ast.dump(node.args) != ast.dump(self.node.args):
                        _set_defaults(function, node)
                elif new.co_freevars == old.co_freevars:  # a closure that an import has made
                    function.__code__ = new

    @cached_property
    def _version(self) -> str:
        layout = [
            (getattr(node, "lineno", self.node.lineno) - self.node.lineno) for node in ast.walk(self.node)
        ]
        digest = hashlib.sha256(f"{self.name} {ast.dump(self.node)} {layout}".encode()).hexdigest()
        return f"{self.path}:{digest[:8]}"

    def _compile(self, node: Definition) -> CodeType:
        module = ast.parse(f"class {self.class_name}: pass" if self.class_name else "")
        (module.body[0] if self.class_name else module).body = [node]  # `super()` needs the class.
        return compile(ast.fix_missing_locations(module), os.path.abspath(self.path), "exec")


def load(paths: list[str]) -> list[Function]:
    """Imports these files, and returns their functions."""
    builtins.__reach__, builtins.__decide__ = reached.add, _decide
    files = {}
    for path in paths:
        module = importlib.import_module(path.removesuffix(".py").removesuffix("/__init__").replace("/", "."))
        files[module.__file__] = path
    gc.unfreeze()  # Frozen objects are not listed.
    for each in gc.get_objects():
        if type(each) is FunctionType and (path := files.get(each.__code__.co_filename)):
            _objects[path].append(each)
    return [function for path in paths for function in _functions_of(path)]


def _functions_of(path: str) -> Iterator[Function]:
    for outer in ast.parse(Path(path).read_text()).body:
        class_name = outer.name if isinstance(outer, ast.ClassDef) else None
        for node in outer.body if class_name else [outer]:
            if isinstance(node, Definition):
                yield Function(path, class_name, node)


class _Probing(ast.NodeTransformer):
    def __init__(self, function: Function) -> None:
        self._function = function

    def visit(self, node: ast.AST) -> ast.AST | list[ast.stmt]:
        if isinstance(node, ast.stmt):
            probe = ast.copy_location(ast.Expr(_call("__reach__", self._function.probe(node))), node)
            return [probe, self.generic_visit(node)]
        if isinstance(node, ast.BoolOp):
            node.values = [
                _call(
                    "__decide__",
                    self._function.probe(operand),
                    isinstance(node.op, ast.Or),
                    self.visit(operand),
                )
                for operand in node.values
            ]
            return node
        return self.generic_visit(node)


def _call(name: str, *arguments: object) -> ast.Call:
    nodes = [each if isinstance(each, ast.AST) else ast.Constant(each) for each in arguments]
    return ast.Call(ast.Name(name, ast.Load()), nodes, [])


def _decide(probe: str, deciding: bool, value: object) -> object:
    if bool(value) is deciding:
        reached.add(probe)
    return value


def _nested(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested(constant)


def _set_defaults(function: FunctionType, node: Definition) -> None:
    scope = dict(function.__globals__)
    exec(f"def mutated({ast.unparse(node.args)}): pass", scope)  # inherits `from __future__`
    function.__defaults__, function.__kwdefaults__ = (
        scope["mutated"].__defaults__,
        scope["mutated"].__kwdefaults__,
    )
