"""Describes the fields of schemas with the docstrings that follow them in their classes.

Python discards such docstrings, so they are read from the source. In return, a type below the API, such as
`NodeStatus`, describes its fields without knowing about OpenAPI.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import pairwise
from typing import Any

from msgspec import inspect as types


def described(schemas: dict[str, Any], roots: Iterable[Any]) -> dict[str, Any]:
    """Returns a copy of `schemas`, which has the objects within the types `roots` by their class names."""
    classes: dict[str, type] = {}
    for root in types.multi_type_info(list(roots)):
        _collect(root, classes)
    return {
        name: _described(schema, classes[name]) if name in classes else schema
        for name, schema in schemas.items()
    }


def _collect(kind: types.Type, classes: dict[str, type]) -> None:
    match kind:
        case types.StructType() | types.DataclassType() | types.TypedDictType():
            if kind.cls.__name__ not in classes:  # A transaction contains transactions.
                classes[kind.cls.__name__] = kind.cls
                for field in kind.fields:
                    _collect(field.type, classes)
        case types.Metadata(type=inner) | types.CollectionType(item_type=inner):
            _collect(inner, classes)
        case types.UnionType(types=choices):
            for choice in choices:
                _collect(choice, classes)


def _described(schema: dict[str, Any], cls: type) -> dict[str, Any]:
    fields = dict(schema["properties"])
    for name, field in fields.items():
        found = (_docstrings(base.__module__).get((base.__name__, name)) for base in cls.__mro__)
        if text := next(filter(None, found), None):
            fields[name] = {**field, "description": f"{text} {field.get('description', '')}".rstrip()}
    return {**schema, "properties": fields}


@cache
def _docstrings(module: str) -> dict[tuple[str, str], str]:
    """Returns the texts by class and field."""
    if not module.startswith("raftkv."):
        return {}
    try:
        source = inspect.getsource(sys.modules[module])
    except OSError:  # An application that embeds a node may be shipped as bytecode.
        return {}
    return {
        (definition.name, field): text
        for definition in ast.parse(source).body
        if isinstance(definition, ast.ClassDef)
        for field, text in _of_class(definition)
    }


def _of_class(definition: ast.ClassDef) -> Iterator[tuple[str, str]]:
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                yield name, re.sub(r"(?<=[\w,] )None", "null", " ".join(text.split())).replace("None", "Null")
