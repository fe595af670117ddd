"""The public surface of a build, as a JSON document. `comparison.py` has the rules for comparing two.

`python -m tests.releases.surface ROOT` prints the surface of the build in ROOT, whose nodes are running at
RAFTKV_ENDPOINTS. The same code must work for the latest release, so it uses only the `raftkv` command, the
public packages, HTTP and the files of the chart.
"""

from __future__ import annotations

import importlib
import inspect
import json
import os
import re
import shlex
import ssl
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from string import Template
from typing import Any

import click
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

import raftkv.client
from cluster.cli import cli

# These run in order, without a terminal. Their exit codes and JSON shapes are part of the surface. $STORE,
# $DATA and $CLOSED (a port that refuses connections) come from the environment. $ID is the new token.
SCENARIO = """
kv put a one -o json
kv put a two --if-absent
kv put a two --if-revision 999 -o json
kv get a -o json
kv get missing
kv get a --no-such-flag
kv get a --endpoints $CLOSED --timeout 0.1
kv append a more -o json
kv incr counter -o json
kv incr a
kv cas counter 5 --expected 1 -o json
kv cas counter 6 --expected 1 -o json
kv txn -
kv list -o json
kv list --keys-only -o json
kv export --with-end
kv export --file export.ndjson
kv import export.ndjson -o json
kv del t -o json
kv del missing
kv del --prefix count -o json
kv put expiring v --ttl 600 -o json
kv touch expiring --ttl 600 -o json
watch a --initial --count 1 -o json
lease grant 600
lease list -o json
lock job -- sh -c 'exit 7'
role set readers --read app/ -o json
role list -o json
role delete readers -o json
token create reader --read app/ -o json
token revoke $ID -o json
token list -o json
snapshot create --wait -o json
snapshot list -o json
snapshot list --from $STORE -o json
snapshot inspect latest -o json
snapshot inspect latest --from $STORE -o json
backup verify latest --from $STORE
snapshot prune --keep 1
snapshot prune --keep 1 --from $STORE
backup status --store $STORE -o json
status -o json
top --once --interval 0.2 -o json
cluster health -o json
cluster health --json
member list -o json
member add n4 --peer $CLOSED --client-url https://$CLOSED --dry-run -o json
member add n4 --peer $CLOSED --client-url https://$CLOSED -o json
member remove n4 -o json
member remove n4
member transfer-leader -o json
kv del --all -o json
context list -o json
doctor --snapshots $STORE -o json
journal inspect $DATA -o json
journal verify $DATA -o json
"""
CONFIRMED = (
    "kv del --",
    "role delete",
    "token revoke",
    "snapshot prune",
    "member remove",
)  # These get --yes.
STDIN = '{"success": [{"put": {"key": "t", "value": "v"}}, {"get": {"key": "t"}}]}'
# The exit codes of these commands depend on timing or on the machine.
UNSTABLE_EXIT_CODES = ("doctor", "cluster health", "backup status", "journal")
PROTOCOLS = r"__(a?enter|a?iter|len|getitem|contains|await|call|hash)__"
UNITS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
SCRAPES_MAX = 30  # Some metrics appear only once the leader has finished a background job.


def collect(root: Path) -> dict[str, Any]:
    commands = dict(_commands(cli, "raftkv"))
    return {
        "commands": {name: _command(command) for name, command in commands.items()},
        "variables": _variables(commands),
        "output": dict(_run_scenario()),
        "openapi": _openapi(json.loads(_get(_endpoints()[0], "/openapi.json"))),
        "limits": {
            limit["name"]: {**limit, "help": None}
            for limit in json.loads(_get(_endpoints()[0], "/v1/limits"))["limits"]
        },
        "metrics": _metrics(root),
        "client": {name: _signature(getattr(raftkv.client, name)) for name in raftkv.client.__all__},
        "embedding": embedding(),
        "chart": _accepted(json.loads((root / "helm/raftkv/values.schema.json").read_text()))
        | {"requires": None},  # The chart's defaults supply whatever its schema requires.
    }


# --- the command line ------------------------------------------------------------------------------------


def _commands(command: click.Command, name: str) -> Iterator[tuple[str, click.Command]]:
    yield name, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for word in command.list_commands(context):
            yield from _commands(command.get_command(context, word), f"{name} {word}")


def _command(command: click.Command) -> dict[str, Any]:
    accepts, requires, defaults, ranges = [], [], {}, {}
    arguments = [parameter for parameter in command.params if isinstance(parameter, click.Argument)]
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            suffix = "" if parameter.is_flag else " VALUE"
            forms = [flag + suffix for flag in (*parameter.opts, *parameter.secondary_opts)]
        else:
            forms = [f"argument {arguments.index(parameter) + 1}"]
        accepts += forms
        accepts += [f"{forms[0]} repeated"] * (parameter.multiple or parameter.nargs == -1)
        accepts += [f"{forms[0]} = {choice}" for choice in getattr(parameter.type, "choices", ())]
        if parameter.required:
            requires.append(forms[0])
        accepts += [f"{forms[0]} from {variable}" for variable in _variables_of(parameter)]
        if not parameter.required:
            defaults[forms[0]] = _default_of(parameter)
        for bound, name in (("min", "minimum"), ("max", "maximum")):
            if (value := getattr(parameter.type, bound, None)) is not None:
                ranges[f"{forms[0]} {name}"] = value
    return {"accepts": sorted(accepts), "requires": sorted(requires), "defaults": defaults, **ranges}


def _default_of(parameter: click.Parameter) -> str | float:
    """Settings, and options whose default is applied later, state it only in their help."""
    if isinstance(parameter.default, str | int | float | Path):
        text = str(parameter.default)
    elif stated := re.search(r"default: ([^ ;\]]+)[;\]]", getattr(parameter, "help", None) or ""):
        text = stated[1]
    else:
        return "false" if getattr(parameter, "is_flag", False) else "none"
    if amount := re.fullmatch(rf"(\d+(?:\.\d+)?)({'|'.join(UNITS)})?", text):  # 1s is the same as 1000ms.
        implied = "ms" if "-ms" in parameter.opts[0] else "s"
        return float(amount[1]) * UNITS[amount[2] or implied]
    return text.lower()


def _variables_of(parameter: click.Parameter) -> list[str]:
    """The help of a setting ends with its variable, in brackets."""
    notes = (getattr(parameter, "help", None) or "").rpartition("[")[1:]
    return re.findall(r"RAFTKV_[A-Z_]+", f"{parameter.envvar} {notes[1] if notes[0] else ''}")


def _variables(commands: dict[str, click.Command]) -> list[str]:
    """Returns the environment variables that options read, including those of hidden options."""
    options = (option for command in commands.values() for option in command.params)
    text = " ".join(f"{option.envvar} {getattr(option, 'help', '')}" for option in options)
    return sorted(set(re.findall(r"RAFTKV_[A-Z_]+", text)))


def _run_scenario() -> Iterator[tuple[str, Any]]:
    variables = dict(os.environ)
    for line in SCENARIO.strip().splitlines():
        words = shlex.split(Template(line).substitute(variables))
        words += ["--yes"] * line.startswith(CONFIRMED)
        result = CliRunner().invoke(cli, words, STDIN, obj=0o022, catch_exceptions=False)
        documents = _documents(result.stdout)
        if line.startswith("token create"):
            variables["ID"] = documents[0]["id"]
        code = None if line.startswith(UNSTABLE_EXIT_CODES) else result.exit_code
        yield line, {"exit": code, "json": _merged(map(_shape, documents))}


def _documents(output: str) -> list[Any]:
    """Parses one JSON document, or one per line. Returns none if the output is not JSON."""
    for parts in ([output], output.splitlines()):
        try:
            return [json.loads(part) for part in parts]
        except ValueError:
            continue
    return []


def _shape(value: Any) -> Any:
    match value:
        case dict():  # Node names and ids are data, also where they are used as keys.
            fields = [
                (re.sub(r"^n\d$|^[0-9a-f]{16}.*", "*", key), _shape(child)) for key, child in value.items()
            ]
            return _merged({f".{key}": shape} for key, shape in fields) or {}
        case list():
            return {"[]": _merged(map(_shape, value))}
        case bool():
            return "boolean"
        case int() | float():
            return "number"
        case str():
            return "string"
    return None


def _merged(shapes: Any) -> Any:
    merged = None
    for shape in shapes:
        if isinstance(merged, dict) and isinstance(shape, dict):
            merged = {key: _merged([merged.get(key), shape.get(key)]) for key in merged | shape}
        elif merged is None:
            merged = shape
    return merged


# --- HTTP ------------------------------------------------------------------------------------------------


def _endpoints() -> list[str]:
    return os.environ["RAFTKV_ENDPOINTS"].split(",")


def _get(endpoint: str, path: str) -> str:
    token = Path(os.environ["RAFTKV_TOKEN_FILE"]).read_text().strip()
    tls = ssl.create_default_context(cafile=os.environ["RAFTKV_CA_FILE"])
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
    )
    request = urllib.request.Request(endpoint + path, headers={"Authorization": f"Bearer {token}"})
    with opener.open(request) as response:
        return response.read().decode()


def _metrics(root: Path) -> dict[str, Any]:
    """Returns the type, labels and buckets of each metric.

    Some metrics appear only after a failure or with a certain setting, so the manual's list is included too.
    """
    served: dict[str, set[str]] = {}
    for _ in range(SCRAPES_MAX):
        for endpoint in _endpoints():
            for family in text_string_to_metric_families(_get(endpoint, "/metrics")):
                labels = (label for sample in family.samples for label in sample.labels)
                buckets = (f"le={each.labels['le']}" for each in family.samples if "le" in each.labels)
                served.setdefault(family.name, set()).update([f"a {family.type}", *labels, *buckets])
        if served.keys() >= set(os.environ["EXPECTED_METRICS"].split()):
            break
        time.sleep(1)
    served.pop("raftkv_client_busy_seconds", None)  # It appears only if a request happens to take long.
    manual = "".join(page.read_text() for page in (root / "docs").rglob("*.md"))
    documented = re.findall(r"(?<=`)raftkv_[a-z_]+[a-z](?=[`{])", manual)
    names = {*served, *(name.removesuffix("_total") for name in documented)}
    return {"served": {name: sorted(facts) for name, facts in served.items()}, "names": sorted(names)}


def _openapi(document: dict[str, Any]) -> dict[str, Any]:
    return {
        f"{method.upper()} {path}": _operation(operation, document)
        for path, methods in document["paths"].items()
        for method, operation in methods.items()
    }


def _operation(operation: dict[str, Any], document: dict[str, Any]) -> dict[str, Any]:
    parameters = {
        f"{parameter['in']} {parameter['name']}": parameter for parameter in operation["parameters"]
    }
    bodies = operation.get("requestBody", {}).get("content", {})
    return {
        "id": operation.get("operationId"),  # Generated clients name their methods after it.
        "parameters": {
            name: _accepted(parameter["schema"], document) for name, parameter in parameters.items()
        },
        "defaults": {
            name: str(default).lower()
            for name, parameter in parameters.items()
            if (default := _stated_default(parameter)) is not None
        },
        "requires": [name for name, parameter in parameters.items() if parameter["required"]],
        "body": {kind: _accepted(body.get("schema", {}), document) for kind, body in bodies.items()},
        "responses": {
            status: _response(response, document) for status, response in operation["responses"].items()
        },
    }


def _stated_default(parameter: dict[str, Any]) -> object:
    """It is in the description, because client generators mishandle a schema's default."""
    stated = re.search(r"The default is `(.*?)`", parameter.get("description", ""))
    default = stated[1] if stated else parameter["schema"].get("default")
    return None if default is False else default


def _response(response: dict[str, Any], document: dict[str, Any]) -> dict[str, Any]:
    described: dict[str, Any] = {"headers": sorted(response["headers"]), "codes": response.get("x-codes", [])}
    for kind, content in response.get("content", {}).items():
        facts = set(_facts(content.get("schema", {}), document))
        described[kind] = sorted(fact for fact in facts if not re.search(r" (minimum|maximum): ", fact))
    return described


def _accepted(schema: dict[str, Any], document: dict[str, Any] | None = None) -> dict[str, Any]:
    """Describes the input that a JSON schema accepts."""
    facts = set(_facts(schema, document or schema))
    required = {fact for fact in facts if fact.endswith(" always")}
    bounds = {fact for fact in facts if re.search(r" (minimum|maximum): ", fact)}
    described: dict[str, Any] = {"accepts": sorted(facts - required - bounds)}
    described |= {name: float(value) for name, value in (fact.split(": ") for fact in sorted(bounds))}
    # Fields that are required inside a new, optional object break nobody. So only the top level counts.
    return described | {"requires": sorted(fact for fact in required if fact.count(".") == 1)}


def _facts(
    schema: Any, document: dict[str, Any], path: str = "", visited: tuple[str, ...] = ()
) -> Iterator[str]:
    """Flattens a JSON schema into facts such as ".items[].key: string" and ".items[].key always"."""
    if not isinstance(schema, dict):
        return
    if (reference := schema.get("$ref")) and reference not in visited:
        target = document
        for step in reference.split("/")[1:]:
            target = target[step]
        yield from _facts(target, document, path, (*visited, reference))
    kinds = schema.get("type", [])
    yield from (f"{path}: {kind}" for kind in ([kinds] if isinstance(kinds, str) else kinds))
    yield from (f"{path} = {value}" for value in schema.get("enum", ()))
    yield from (f"{path} {key}: {schema[key]}" for key in ("minimum", "maximum") if key in schema)
    yield from (f"{path}.{name} always" for name in schema.get("required", ()))
    for name, field in schema.get("properties", {}).items():
        yield f"{path}.{name}"
        yield from _facts(field, document, f"{path}.{name}", visited)
    yield from _facts(schema.get("items"), document, f"{path}[]", visited)
    for part in schema.get("allOf", ()):
        yield from _facts(part, document, path, visited)
    choices = [
        set(_facts(alternative, document, path, visited))
        for alternative in schema.get("oneOf", schema.get("anyOf", ()))
    ]
    for fact in set().union(*choices):
        if not fact.endswith(" always") or all(fact in choice for choice in choices):
            yield fact


# --- the client ------------------------------------------------------------------------------------------


def embedding() -> dict[str, Any]:
    """Describes `raftkv.embedded` and `raftkv.objects`."""
    embedded, objects = map(importlib.import_module, ("raftkv.embedded", "raftkv.objects"))
    names = {
        name: _signature(getattr(module, name)) for module in (embedded, objects) for name in module.__all__
    }
    fixtures = [
        name for name in vars(importlib.import_module("raftkv.testing")) if name.startswith("raftkv_")
    ]
    return {**names, "keywords of Node": _node_keywords(embedded), "fixtures": fixtures}


def _node_keywords(embedded: Any) -> list[str]:
    """`Node` takes `**settings`, so its signature doesn't name them. This tries each option of `serve`."""

    def refusal(**keywords: None) -> str:
        try:
            with embedded.Node(**keywords):
                raise AssertionError("a node has started without a data directory")
        except (embedded.ConfigError, TypeError) as error:
            return str(error)

    options = [option.name for option in cli.get_command(click.Context(cli), "serve").params]
    candidates, lacks_data_dir = (*options, "secret", "bootstrap_token", "backup_key"), refusal()
    assert refusal(no_such_setting=None) != lacks_data_dir
    return sorted(name for name in candidates if refusal(**{name: None}) == lacks_data_dir)


def _signature(obj: Any) -> dict[str, Any]:
    if inspect.isclass(obj):
        members = {name: getattr(obj, name) for name in dir(obj) if not name.startswith("_")}
        inherited = dir(Exception) if issubclass(obj, Exception) else ()
        described = {
            f".{name}": _signature(member) for name, member in members.items() if name not in inherited
        }
        described |= {f".{name}": {} for name in getattr(obj, "__dataclass_fields__", ())}
        bases = [base.__name__ for base in obj.__mro__[1:] if _is_public(base)]
        protocols = [name for name in dir(obj) if re.fullmatch(PROTOCOLS, name) and getattr(obj, name)]
        return {**_signature(obj.__init__), **described, "bases": bases, "protocols": protocols}
    if isinstance(obj, str | int | float | tuple):
        return {"value": repr(obj)}
    if not inspect.isfunction(obj):
        return {}
    accepts, requires, defaults = [], [], {}
    for position, parameter in enumerate(inspect.signature(obj).parameters.values()):
        if parameter.name == "self":
            continue
        accepts.append(parameter.name)
        if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD:
            accepts.append(f"{parameter.name} at position {position}")
        variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if parameter.default is parameter.empty and not variadic:
            requires.append(parameter.name)
        elif not variadic:
            is_literal = isinstance(parameter.default, str | bytes | int | float | tuple | None)
            defaults[parameter.name] = repr(parameter.default) if is_literal else "an object"
    is_async = inspect.iscoroutinefunction(obj)
    return {"accepts": accepts, "requires": requires, "defaults": defaults, "async": is_async}


def _is_public(kind: type) -> bool:
    """Programs may catch or test for the exported classes, and for those of Python itself."""
    if kind.__module__ in ("builtins", "collections.abc", "io"):
        return True
    modules = (sys.modules.get(f"raftkv.{name}") for name in ("client", "embedded", "objects"))
    return any(kind.__name__ in module.__all__ for module in modules if module)


if __name__ == "__main__":
    json.dump(collect(Path(sys.argv[1])), sys.stdout)
