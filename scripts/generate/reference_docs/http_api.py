"""The reference of the HTTP API, from the routes and their OpenAPI descriptions.

Each parameter is described once, in the narrowest place that covers its endpoints: at its only endpoint, at
the start of a section, or among the common parameters.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from raftkv.api.pipeline.routes import ROUTES, Route
from raftkv.api.rest.openapi import headers, paths
from raftkv.api.rest.openapi.json_schema import Json, described_components
from raftkv.api.wire.responses import JSON, NDJSON
from scripts.generate.reference_docs import curl
from scripts.generate.reference_docs.error_codes import error_codes
from scripts.generate.reference_docs.markdown import code_spans, definition
from scripts.generate.reference_docs.request_bodies import Bodies

WIDTH = 100
# The introduction says which endpoints take these.
IMPLIED = ("Request-Id", "Content-Type", "Raftkv-Acknowledged", "Raftkv-Route", "timeout")
WIDESPREAD_MIN = 10  # An error of so many endpoints is not listed with each of them.
REDIRECT = "307"


class Section(NamedTuple):
    """`prefixes` select the routes. A route belongs to the first section that has a prefix of its path."""

    title: str
    prefixes: tuple[str, ...]
    introduction: str = ""
    function: str = ""  # a shell function that its examples call


SECTIONS = (
    Section(
        "Keys",
        ("/v1/kv",),
        "Everything after `/v1/kv/` is the key, in UTF-8, so the key `/app/x` is at `/v1/kv//app/x`. Each "
        "endpoint for one key is also at `/v1/kv?key=KEY`. Use that form if a proxy would rewrite the path.",
    ),
    Section(
        "Transactions and batches",
        ("/v1/txn", "/v1/batch", "/v1/multiplex", "/v1/export"),
        "See also the [rules for comparisons and ranges](http-api-behavior.md).",
    ),
    Section("Watches and history", ("/v1/watch", "/v1/history")),
    Section("Leases", ("/v1/leases",)),
    Section(
        "Locks and elections",
        ("/v1/locks",),
        "A lock's name may contain slashes. An election is a lock whose holder is the leader, and each "
        "endpoint is also at `/v1/elections`.",
    ),
    Section(
        "Queues",
        ("/v1/queues",),
        "These endpoints operate on [work queues](../guide/work-queues.md). Renew a job's `lease` if it can "
        "take longer than its `ttl`. To fence a write, pass the job's `lock` and `token`. An endpoint that "
        "takes a claim fails with `lock_lost` once the claim has ended. "
        "The examples get a claim from this function:",
        curl.CLAIM_FUNCTION,
    ),
    Section("Cluster", ("/v1/status", "/v1/limits", "/v1/cluster"), "A member's `{id}` is its name."),
    Section("Usage", ("/v1/usage",)),
    Section("Tokens and roles", ("/v1/tokens", "/v1/roles")),
    Section("Quotas", ("/v1/quotas",)),
    Section(
        "Snapshots and backups",
        ("/v1/snapshots", "/v1/backups", "/v1/operations"),
        "Chunks are numbered from 0. The examples get a snapshot's ID from this function:",
        curl.SNAPSHOT_FUNCTION,
    ),
    Section("Probes, metrics and the console", ("/",)),
)
# The samples of these routes are long, or repeat the fields of another one. `/docs` shows them.
NO_SAMPLE = frozenset(
    {"status", "limits", "get_client_usage", "next_job", "list_snapshots", "list_backups"}
    | {"list_tokens", "get_own_token", "hand_over_tokens", "list_roles"}
)


class Endpoint(NamedTuple):
    route: Route
    section: Section
    operation: Json

    @property
    def title(self) -> str:
        return f"{self.route.method} {self.route.template}"

    @property
    def parameters(self) -> list[Parameter]:
        """Leaves out what the path or the introduction shows."""
        return [
            Parameter.of(each)
            for each in self.operation["parameters"]
            if each["in"] != "path" and each["name"] not in IMPLIED and not each["name"].endswith("_base64")
        ]

    @property
    def codes(self) -> list[str]:
        return [code for each in self.operation["responses"].values() for code in each.get("x-codes", ())]


class Parameter(NamedTuple):
    name: str
    item: str  # its line in a list

    @classmethod
    def of(cls, parameter: Json) -> Parameter:
        name, text = parameter["name"], parameter["description"]
        choices = parameter["schema"].get("enum", ())
        if any(f"`{choice}`" not in text for choice in choices):
            text += f" One of {code_spans(choices)}."
        if parameter["required"]:
            text += " Required."
        return cls(name, definition(name, ["boolean"] * (parameter["schema"]["type"] == "boolean"), text))


def endpoints() -> list[Endpoint]:
    return [
        Endpoint(route, _section_of(route), paths.describe(route, route.name))
        for route in ROUTES
        if not route.template.startswith("/v1/elections")
    ]


def _section_of(route: Route) -> Section:
    return next(section for section in SECTIONS if route.template.startswith(section.prefixes))


def http_reference() -> Iterator[str]:
    everything, schemas = endpoints(), described_components()
    users = defaultdict[Parameter, list[Endpoint]](list)
    for endpoint in everything:
        for parameter in endpoint.parameters:
            users[parameter].append(endpoint)
    common = [each for each, having in users.items() if len({user.section for user in having}) > 1]
    counts = Counter(code for endpoint in everything for code in endpoint.codes)
    widespread = {code for code, count in counts.items() if count >= WIDESPREAD_MIN}
    yield from _introduction(everything, common)
    shown = set[str]()
    for section in SECTIONS:
        own = [each for each in everything if each.section == section]
        yield f"## {section.title}"
        if section.introduction:
            yield section.introduction
        if section.function:
            yield f"```sh\n{section.function}\n```"
        shared = [each for each, having in users.items() if len(having) > 1 and each not in common]
        if local := [each for each in shared if users[each][0].section == section]:
            yield from ("Parameters of several endpoints:", _list(local))
        bodies = Bodies(schemas)
        for endpoint in own:
            yield from _request(endpoint, {*common, *local}, bodies)
            yield from _responses(endpoint, widespread, shown)
    yield "## Response headers"
    yield "Every response has these headers:"
    yield "\n".join(definition(name, [], text) for name, text in headers.COMMON_HEADERS.items())
    yield "Some responses have these:"
    yield "\n".join(definition(name, [], text) for name, text in headers.RESPONSE_HEADERS.items())
    yield from error_codes()


def _introduction(everything: list[Endpoint], common: list[Parameter]) -> Iterator[str]:
    yield (
        "For an introduction, see the [HTTP API guide](../guide/http-api.md). Each node serves an "
        "interactive reference at `/docs`, and an OpenAPI document at `/openapi.json`, which also lists "
        "all response fields and [errors](#error-codes) of each endpoint."
    )
    yield (
        "Every `GET` endpoint supports `HEAD`. Parameters in lower case belong in the query, and the others "
        "are headers. For binary keys, `key`, `prefix`, `start`, `end` and `queue` have base64-encoded "
        "alternatives such as `key_base64`, in the query and in transactions and batches. In a body, a "
        "duration is a number of seconds or a string such as `5m`, and unknown fields are rejected."
    )
    yield (
        "The examples use `jq` and the local cluster of `raftkv up`. Those that create a token need "
        "`raftkv up --no-auth`."
    )
    yield (
        "> **Warning:** Some examples delete data or change the cluster membership. Do not run them against "
        "a production cluster."
    )
    yield "## Common parameters"
    yield (
        "Every endpoint accepts `Request-Id`, and those that read or write data accept `timeout`. Those that "
        "need the leader accept `Raftkv-Route`, and return 307 with the leader's URL in `Location` if it is "
        "`redirect`. `Raftkv-Acknowledged` accompanies `Idempotency-Key`, and `Content-Type` a body. Each "
        "endpoint lists the other parameters that it accepts."
    )
    implied = {
        each["name"]: Parameter.of(each)
        for endpoint in everything
        for each in endpoint.operation["parameters"]
        if each["name"] in IMPLIED
    }
    yield _list([*implied.values(), *common])


def _list(parameters: Iterable[Parameter]) -> str:
    return "\n".join(each.item for each in sorted(parameters, key=lambda each: each.name.lower()))


def _request(endpoint: Endpoint, shared: set[Parameter], bodies: Bodies) -> Iterator[str]:
    example = curl.example(endpoint.route.name)
    yield f"### {endpoint.title}"
    yield f"{endpoint.operation['summary']}."
    yield f"```sh\n{example.script}\n```"
    if example.note:
        yield example.note
    named = [each.name for each in endpoint.parameters if each in shared]
    own = [each for each in endpoint.parameters if each not in shared]
    if own:
        yield f"Parameters: {code_spans(named)}, and:" if named else "Parameters:"
        yield _list(own)
    elif named:
        yield f"Parameters: {code_spans(named)}."
    match endpoint.operation.get("requestBody", {}).get("content", {}):
        case {"application/json": {"schema": schema}} | {"application/x-ndjson": {"x-line": schema}}:
            yield from bodies.paragraphs(schema)


def _responses(endpoint: Endpoint, widespread: set[str], shown: set[str]) -> Iterator[str]:
    """`shown` has the samples of earlier endpoints, and receives those of this one."""
    successes = {
        status: response
        for status, response in endpoint.operation["responses"].items()
        if "x-codes" not in response and status != REDIRECT
    }
    sentences = [f"**{status}**: {response['description']}" for status, response in successes.items()]
    if codes := [code for code in endpoint.codes if code not in widespread]:
        sentences.append(f"Errors include {code_spans(codes)}.")
    yield " ".join(sentences)
    samples = (
        _sample(kind, content["example"])
        for response in successes.values()
        for kind, content in response.get("content", {}).items()
        if content.get("example") and endpoint.route.name not in NO_SAMPLE
    )
    for sample in samples:
        if sample not in shown:
            shown.add(sample)
            yield sample


def _sample(kind: str, example: Any) -> str:
    text = _json(example) if kind == JSON else example.rstrip()
    return f"```{'json' if kind in (JSON, NDJSON) else 'text'}\n{text}\n```"


def _json(value: Any, indent: str = "") -> str:
    """Puts an object or a list on one line if it fits."""
    line, inner = json.dumps(value, ensure_ascii=False), indent + "  "
    if len(indent + line) <= WIDTH or not isinstance(value, dict | list):
        return line
    if isinstance(value, list):
        return "[" + ", ".join(_json(item, indent) for item in value) + "]"
    fields = (f"{inner}{json.dumps(name)}: {_json(field, inner)}" for name, field in value.items())
    return "{\n" + ",\n".join(fields) + f"\n{indent}}}"
