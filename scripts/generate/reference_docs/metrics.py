"""Finds the metrics and their HELP texts in the source.

Which metrics a running node exports depends on its role and settings, so no single scrape has them all.
`tests/cluster/test_monitoring.py` compares this list with what real nodes export.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from raftkv.metrics import Metrics

PACKAGE = Path(__file__).parents[3] / "raftkv"

# prometheus_client provides these, on Linux only.
PROCESS_METRICS = (
    "raftkv_process_cpu_seconds_total",
    "raftkv_process_resident_memory_bytes",
    "raftkv_process_virtual_memory_bytes",
    "raftkv_process_start_time_seconds",
    "raftkv_process_open_fds",
    "raftkv_process_max_fds",
)

Names = Mapping[str, ast.expr]  # the last expression assigned to each variable in scope


@dataclass(frozen=True, slots=True, order=True)
class Metric:
    name: str
    kind: str
    labels: tuple[str, ...]
    help: str


def metrics() -> list[Metric]:
    """Returns every metric whose name begins with `raftkv_`, except `PROCESS_METRICS`, sorted by name."""
    found = set(_built_in())
    for path in PACKAGE.rglob("*.py"):
        source = path.read_text()
        if "Sample(" in source or "Distribution(" in source:
            found.update(_in_block(ast.parse(source), {}))
    return sorted(found)


def _built_in() -> Iterator[Metric]:
    """Yields the metrics that the registry adds itself."""
    registry = Metrics(process=False)
    registry.times("/", "GET").add(200, 0.0)
    for family in registry.collect():
        name = family.name + "_total" * (family.type == "counter")
        labels = tuple(label for label in family.samples[0].labels if label != "le")
        yield Metric(name, family.type, labels, family.documentation)


def _in_block(node: ast.AST, names: dict[str, ast.expr]) -> Iterator[Metric]:
    """Follows assignments, and loops over literal tables, to each call that makes a metric."""
    match node:
        case ast.Module(body=body):
            for statement in sorted(body, key=lambda each: not isinstance(each, ast.Assign | ast.AnnAssign)):
                yield from _in_block(statement, names)
            return
        case ast.FunctionDef():
            names = dict(names)
        case ast.Assign(targets=[ast.Name(id=name)], value=value):
            names[name] = value
        case ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value):
            names[name] = value
        case ast.For(target=ast.Tuple(elts=targets), iter=table, body=body) if rows := _rows(table, names):
            for row in rows:
                names.update(zip(map(ast.unparse, targets), row, strict=True))
                for statement in body:
                    yield from _in_block(statement, names)
            return
        case ast.Call(func=ast.Name(id="Sample" | "Distribution")):
            yield from _in_call(node, names)
        case ast.Call(func=ast.Name(id="_gauge" | "_counter" as shorthand)):
            yield _of_shorthand(shorthand.removeprefix("_"), node, names)
    for child in ast.iter_child_nodes(node):
        yield from _in_block(child, names)


def _rows(table: ast.expr, names: Names) -> list[list[ast.expr]]:
    """Returns the fields of each row, which is a plain tuple or a named one."""
    match _resolve(table, names):
        case ast.List(elts=rows) | ast.Tuple(elts=rows):
            return [
                row.args if isinstance(row, ast.Call) else row.elts
                for row in rows
                if isinstance(row, ast.Tuple | ast.Call)
            ]
    return []


def _in_call(call: ast.Call, names: Names) -> Iterator[Metric]:
    """Yields nothing for a call that only forwards the sample of another process."""
    arguments = [*call.args, *(keyword.value for keyword in call.keywords if keyword.arg == "labels")]
    match [_resolve(argument, names) for argument in arguments]:
        case [ast.Constant(value=str(name)), ast.Constant(value=str(help)), _]:
            yield Metric(f"raftkv_{name}", "histogram", (), help)
        case [ast.Constant(value=str(name)), ast.Constant(value=str(help)), _, ast.Dict(keys=keys)]:
            labels = tuple(ast.literal_eval(key) for key in keys if key is not None)
            if any(keyword.arg == "counter" for keyword in call.keywords):
                yield Metric(f"raftkv_{name}_total", "counter", labels, help)
            else:
                yield Metric(f"raftkv_{name}", "gauge", labels, help)
        case [ast.Constant(value=str(name)), *_]:
            raise ValueError(f"the help text and the label names of the metric {name} must be literals")


def _of_shorthand(kind: str, call: ast.Call, names: Names) -> Metric:
    """Reads `_gauge(name, help, value, **labels)`, or the same call of `_counter`."""
    name, help = (ast.literal_eval(_resolve(argument, names)) for argument in call.args[:2])
    labels = tuple(keyword.arg for keyword in call.keywords if keyword.arg is not None)
    suffix = "_total" if kind == "counter" else ""
    return Metric(f"raftkv_{name}{suffix}", kind, labels, help)


def _resolve(expression: ast.expr, names: Names) -> ast.expr:
    return names.get(expression.id, expression) if isinstance(expression, ast.Name) else expression
