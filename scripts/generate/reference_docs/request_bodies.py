"""The fields of a request's body, from its schema in the OpenAPI document."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.api.rest.openapi.json_schema import Json
from scripts.generate.reference_docs.markdown import code_spans, definition

_INDENT = "    "


class Bodies:
    """Describes the bodies of consecutive endpoints. A field that is the same as the last one with its name
    is only named, and an object is expanded only once."""

    def __init__(self, schemas: Json) -> None:
        self._schemas = schemas
        self._last: Json = {}
        self._expanded: dict[str, str] = {}  # where each object was described, by the name of its schema

    def paragraphs(self, schema: Json) -> Iterator[str]:
        """A body with alternatives is a line of a batch, whose `op` selects one of them."""
        if "anyOf" in schema:
            yield "Each line of the body is a JSON object, whose other fields depend on `op`:"
            yield "\n".join(line for choice in schema["anyOf"] for line in self._line(choice))
            return
        name = _object_name(schema)
        self._expanded[name] = "the body itself"
        if description := self._schemas[name].get("description"):
            yield " ".join(description.split())
        yield "JSON body:"
        yield "\n".join(self._fields(self._schemas[name]))

    def _line(self, choice: Json) -> Iterator[str]:
        body = self._schemas[_object_name(choice)]
        fields = dict(body["properties"])
        (op,) = fields.pop("op")["enum"]
        yield definition(op, [] if "op" in body["required"] else ["the default"], "")
        yield from (_INDENT + line for line in self._fields({**body, "properties": fields}))

    def _fields(self, body: Json) -> Iterator[str]:
        fields = {name: field for name, field in body["properties"].items() if not name.endswith("_base64")}
        repeated = [name for name, field in fields.items() if self._last.get(name) == field]
        if repeated:
            yield f"- {code_spans(repeated)}: As above."
        for name, field in fields.items():
            if name not in repeated:
                self._last[name] = field
                yield from self._field(name, field, is_required=name in body["required"])

    def _field(self, name: str, field: Json, *, is_required: bool) -> Iterator[str]:
        inner = _object_name(field)
        notes = filter(None, ["required" if is_required else "", _type(field)])
        text = field.get("description", "")
        if inner in self._expanded:
            yield definition(name, notes, f"{text} It has the same form as {self._expanded[inner]}.")
        elif inner:
            self._expanded[inner] = f"`{name}`"
            yield definition(name, notes, f"{text} {self._schemas[inner].get('description', '')}".strip())
            yield from (_INDENT + line for line in self._fields(self._schemas[inner]))
        else:
            yield definition(name, notes, text)


def _object_name(schema: Json) -> str:
    """Returns the name of the object that this is, may be, or is a list of. It is empty if there is none."""
    match schema:
        case {"$ref": str(reference)}:
            return reference.rpartition("/")[2]
        case {"items": items}:
            return _object_name(items)
        case {"anyOf": choices}:
            return "".join(map(_object_name, choices))
    return ""


def _type(schema: Json) -> str:
    """Returns nothing for a string, which is the most common type, and for an object that has fields."""
    choices = [choice for choice in schema.get("anyOf", [schema]) if choice.get("type") != "null"]
    match [choice.get("type") for choice in choices]:
        case ["string"] if "enum" in choices[0]:
            return code_spans(choices[0]["enum"])
        case ["string", "integer", "number"]:
            return "duration"
        case ["array"]:
            return "list"
        case ["integer" | "boolean" | "object" as kind]:
            return str(kind)
    return ""
