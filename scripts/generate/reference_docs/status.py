"""Finds the fields of `/v1/status` and their descriptions in the types of the response."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from msgspec import inspect as types

from raftkv.api.rest.schemas.node import ServiceStatus
from raftkv.raft.status import NodeStatus

Object = types.DataclassType | types.TypedDictType


@dataclass(frozen=True, slots=True)
class Field:
    """`path` is dotted, as in `journal.bytes`. `members` is empty unless the field holds objects."""

    path: str
    description: str
    members: tuple[Field, ...]


def fields() -> list[Field]:
    """Returns the top-level fields, sorted by name."""
    found: list[Field] = []
    for kind in types.multi_type_info([NodeStatus, ServiceStatus]):
        part = _object_in(kind)
        assert part is not None
        found += _fields(part, "")
    return sorted(found, key=lambda field: field.path)


def _fields(parent: Object, prefix: str) -> Iterator[Field]:
    """A field is described by its docstring or its `Meta`, after the docstring of the class that it holds."""
    docstrings = _attribute_docstrings(parent.cls)
    for field in parent.fields:
        path, child = prefix + field.name, _object_in(field.type)
        schema = field.type.extra_json_schema if isinstance(field.type, types.Metadata) else None
        sentences = (
            child.cls.__doc__ if child else None,
            docstrings.get(field.name),
            (schema or {}).get("description"),
        )
        description = " ".join(" ".join(filter(None, sentences)).split())
        description = description.replace(". None", ". Null").replace("None", "null")
        yield Field(path, description, tuple(_fields(child, f"{path}.")) if child else ())


def _object_in(kind: types.Type) -> Object | None:
    """Returns the object type that `kind` is, or may be, or is a list of."""
    match kind:
        case types.DataclassType() | types.TypedDictType():
            return kind
        case types.Metadata(type=inner) | types.CollectionType(item_type=inner):
            return _object_in(inner)
        case types.UnionType(types=choices):
            return next((found for choice in choices if (found := _object_in(choice))), None)
    return None


def _attribute_docstrings(cls: type) -> dict[str, str]:
    (definition,) = ast.parse(inspect.getsource(cls)).body
    assert isinstance(definition, ast.ClassDef)
    found = {}
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                found[name] = text
    return found
