"""The fields of `/v1/status` that the runbooks use, with their descriptions in the OpenAPI document."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.api.rest.openapi.json_schema import RESPONSE_SCHEMAS, Json, described_components

FIELDS = (
    *("cluster_id", "role", "leader", "term", "revision", "protocol_level", "ready_reason"),
    *("health.state", "health.problems", "health.failures_tolerated", "alarms.name", "alarms.detail"),
    *("unfit.reason", "peers.lag", "journal.sync_ms_last", "room.refusing", "agreement.hash"),
    *("archive.error", "log_archive.lag_s", "log_archive.error", "security.reload_problems"),
)


def status_fields() -> Iterator[tuple[str, str]]:
    schemas = described_components()
    for path in FIELDS:
        schema = RESPONSE_SCHEMAS["status"]
        for name in path.split("."):
            schema = _fields(schema, schemas)[name]
        yield path, schema["description"].partition(" The default is")[0]


def _fields(schema: Json, schemas: Json) -> Json:
    """Returns the fields of the object that this is, may be, or is a list of."""
    match schema:
        case {"$ref": reference}:
            return _fields(schemas[reference.rpartition("/")[2]], schemas)
        case {"items": items}:
            return _fields(items, schemas)
        case {"anyOf": parts} | {"allOf": parts}:
            return {name: field for part in parts for name, field in _fields(part, schemas).items()}
    return dict(schema.get("properties", {}))
