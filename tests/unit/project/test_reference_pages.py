"""The generated references state a repeated thing once, and a reader can still find it from each use."""

from __future__ import annotations

import re
from collections import Counter
from typing import Any

import click

from raftkv.api.rest.openapi import document
from raftkv.api.rest.openapi.errors import STATUS_BY_CODE
from raftkv.config.settings import SETTING_BY_NAME
from scripts.generate.reference_docs import api_page
from scripts.generate.reference_docs.command_line import command_reference, commands
from scripts.generate.reference_docs.error_codes import REMEDIES
from scripts.generate.reference_docs.http_api import IMPLIED, endpoints

DOCUMENT = document("")


def by_heading(page: str) -> dict[str, str]:
    return dict(re.findall(r"(?ms)^#{2,4} ([^\n]+)\n(.*?)(?=^#{2,4} |\Z)", page))


API = by_heading(api_page())


def test_every_operation_is_an_endpoint_or_another_address_of_one() -> None:
    for path, methods in DOCUMENT["paths"].items():
        for method in methods.keys() - {"head"}:
            title = f"{method.upper()} {path.replace('/elections', '/locks')}"
            assert title in API or (path == "/v1/kv" and f"{title}/{{key}}" in API)


def test_the_nearest_description_of_each_parameter_is_the_right_one() -> None:
    for endpoint in endpoints():
        text = re.split(r"(?m)^(?:JSON body|Each line of the body)", API[endpoint.title])[0]
        scopes = (API["Common parameters"], API[endpoint.section.title], text)
        nearest = dict(re.findall(r"(?m)^- `([\w-]+)`(?: \(boolean\))?: (.*)", "\n".join(scopes)))
        listed = "".join(re.findall(r"(?m)^(?:Parameters: .*|- `[\w-]+`)", text))
        for each in endpoint.operation["parameters"]:
            if each["in"] != "path" and not each["name"].endswith("_base64"):
                assert nearest[each["name"]].startswith(each["description"]), endpoint.title
                assert each["name"] in IMPLIED or f"`{each['name']}`" in listed, endpoint.title


def test_no_parameter_is_described_twice() -> None:
    places = (re.split(r"(?m)^(?:JSON body|Each line of the body)", text)[0] for text in API.values())
    items = Counter(item for text in places for item in re.findall(r"(?m)^- `.*", text))
    assert len(items) > 60
    assert [item for item, count in items.items() if count > 1] == []


def fields_of(schema: Any, visited: set[str]) -> set[str]:
    if isinstance(schema, list):
        return {name for part in schema for name in fields_of(part, visited)}
    if not isinstance(schema, dict):
        return set()
    if (name := schema.get("$ref", "").rpartition("/")[2]) and name not in visited:
        visited.add(name)
        return fields_of(DOCUMENT["components"]["schemas"][name], visited)
    return {*schema.get("properties", ()), *fields_of(list(schema.values()), visited)}


def test_every_field_of_a_request_body_is_named_at_its_endpoint() -> None:
    missing = {
        (endpoint.title, field)
        for endpoint in endpoints()
        for field in fields_of(endpoint.operation.get("requestBody"), set())
        if f"`{field}`" not in API[endpoint.title] and not field.endswith("_base64")
    }
    # The grants of a role refer to those of a token.
    assert missing == {("PUT /v1/roles/{name}", "role"), ("PUT /v1/roles/{name}", "prefix")}


def test_a_transaction_lists_what_it_can_compare() -> None:
    (target,) = re.findall(r"- `target` \((.*?)\)", API["POST /v1/txn"])
    assert set(re.findall(r"`(\w+)`", target)) == {
        *("value", "exists", "lease"),
        *("version", "create_revision", "mod_revision"),
    }


def test_every_remedy_belongs_to_an_error_code() -> None:
    assert REMEDIES.keys() <= STATUS_BY_CODE.keys()


def test_every_option_is_described_at_its_command_or_where_that_refers_to() -> None:
    page = by_heading("\n\n".join(command_reference()))
    always = page["Common options"].partition("Each command lists")[0]

    def squeezed(text: str) -> str:
        return "".join(text.split())

    for words, command in commands():
        text = page[" ".join(words)]
        for option in command.params:
            help = isinstance(option, click.Option) and option.get_help_record(click.Context(command))
            is_setting = words == ("raftkv", "serve") and option.name in SETTING_BY_NAME
            if not help or is_setting or option.name == "version":
                continue
            places = [text, always]
            for other, flags in re.findall(r"(?:Common options|As for \[`(.+?)`\]\S+): ([^.]+)", text):
                if any(f"`{flag}`" in flags for flag in option.opts):
                    places.append(page[f"raftkv {other}" if other else "Common options"])
            assert any(squeezed("".join(help)) in squeezed(place) for place in places), (words, help)
