"""Derives JSON schemas, and examples that match them, from the types of the routes' bodies."""

from __future__ import annotations

from typing import Any, Final, is_typeddict

import msgspec

from raftkv.api.rest.openapi import docstrings
from raftkv.api.rest.openapi.examples import EXAMPLES, REQUESTS, RESPONSES, AllOf, AnyOf
from raftkv.api.rest.schemas import access, keys, leases, node, snapshots
from raftkv.api.wire.problems import Problem

Json = dict[str, Any]

TEXT: Final = {"type": "string"}
BASE64: Final = {**TEXT, "contentEncoding": "base64"}
BINARY: Final = {**TEXT, "format": "binary"}

_REFERENCE: Final = "#/components/schemas/"
# msgspec sorts the fields of a TypedDict by name, but they read better in the order of their declaration.
_FIELD_ORDER: Final = {
    name: list(kind.__annotations__)
    for family in (access, keys, leases, node, snapshots)
    for name, kind in vars(family).items()
    if is_typeddict(kind)
}


def _refine(part: Any) -> Any:
    """Adds what client generators need and msgspec omits: the width of integers and the type of enums.
    Defaults become words, since generators turn those of objects and unions into invalid code."""
    if isinstance(part, list):
        return [_refine(member) for member in part]
    if not isinstance(part, dict):
        return part
    refined = {name: _refine_member(name, member) for name, member in part.items()}
    if part.get("type") == "integer":
        refined["format"] = "int64"
    if "enum" in part:
        refined["type"] = "string"
    default = refined.pop("default", None)
    if default and not isinstance(default, dict):
        sentence = f"The default is `{msgspec.json.encode(default).decode()}`."
        refined["description"] = f"{part.get('description', '')} {sentence}".lstrip()
    return refined


def _refine_member(name: str, member: Any) -> Any:
    if name == "properties":  # Its keys are the names of fields, and one of those is "default".
        return {field: _refine(schema) for field, schema in member.items()}
    return member if name == "examples" else _refine(member)


def _register(kind: Any) -> Json:
    """Returns a type's schema, and adds the schemas that it refers to to `COMPONENTS`."""
    if isinstance(kind, AllOf | AnyOf):
        return {"allOf" if isinstance(kind, AllOf) else "anyOf": [_register(member) for member in kind]}
    (schema,), components = msgspec.json.schema_components([kind], ref_template=_REFERENCE + "{name}")
    for name, component in _refine(components).items():
        if name in _FIELD_ORDER:
            component["properties"] = {field: component["properties"][field] for field in _FIELD_ORDER[name]}
        registered = COMPONENTS.setdefault(name, component)
        assert registered == component, f"two types are named {name}"
    return schema


# The schemas of named types. The statements below fill it at import, and it does not change afterwards.
COMPONENTS: Final[dict[str, Json]] = {}
RESPONSE_SCHEMAS: Final = {route: _register(kind) for route, kind in RESPONSES.items()}
REQUEST_SCHEMAS: Final = {route: _register(body.type) for route, body in REQUESTS.items()}
_register(Problem)  # No route lists this type, but `COMPONENTS` must have it.
_EXAMPLES: Final = {_REFERENCE + kind.__name__: example for kind, example in EXAMPLES.items()}


def described_components() -> dict[str, Json]:
    """Returns `COMPONENTS` with the docstrings of their fields. This reads source files, so it is too slow
    to run at import."""
    bodies = (*RESPONSES.values(), *(body.type for body in REQUESTS.values()))
    kinds = (kind for body in bodies for kind in (body if isinstance(body, AllOf | AnyOf) else [body]))
    return docstrings.described(COMPONENTS, kinds)


def example_of(schema: Json) -> Any:
    """Assembles an example from those of the schema's parts."""
    match schema:
        case {"examples": [first, *_]} | {"enum": [first, *_]}:
            return first
        case {"$ref": reference}:
            return _EXAMPLES.get(reference) or example_of(COMPONENTS[reference.removeprefix(_REFERENCE)])
        case {"anyOf": [first, *_]}:
            return example_of(first)
        case {"allOf": parts}:
            return {name: value for part in parts for name, value in example_of(part).items()}
        case {"items": items}:
            return [example_of(items)]
        case {"properties": fields, "required": required}:
            included = (name for name, field in fields.items() if name in required or "examples" in field)
            return {name: example_of(fields[name]) for name in included}
    return {"boolean": False, "integer": 1, "object": {}}[schema["type"]]
