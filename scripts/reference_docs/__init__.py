"""Generates the reference pages: the command line, the HTTP API, the settings, the status and the metrics.

The pages are committed, so that they can be read without building anything. `scripts/docs write` writes them,
and a test checks that they are current.
"""

from __future__ import annotations

import copy
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import click

from cluster.cli import cli
from cluster.commands.connection import EXIT_CODES_HELP
from raftkv.api.routes import EVERYWHERE
from raftkv.api.telemetry.alarms import ALARMS
from raftkv.config.settings import SETTING_BY_NAME, SETTINGS
from raftkv.rest.openapi import STATUS_BY_CODE, document
from raftkv.wire.responses import JSON, NDJSON
from scripts.reference_docs.metrics import PROCESS_METRICS, metrics
from scripts.reference_docs.status import Field, fields

DOCS = Path(__file__).parents[2] / "docs"
WIDTH = 100
SHARED_MIN = 4  # operations that have a parameter in the same words
NOTE = "<!-- Made from the code by `scripts/docs write`: change it there. -->"


def pages() -> dict[str, str]:
    """Every page that is made, by its file's name."""
    return {
        "api.md": api_page(),
        "cli.md": cli_page(),
        "configuration.md": configuration_page(),
        "metrics.md": metrics_page(),
        "status.md": status_page(),
    }


def write() -> None:
    for name, text in pages().items():
        (DOCS / name).write_text(text)


def configuration_page() -> str:
    """Returns the page with its last section, the tables of settings, regenerated."""
    page = (DOCS / "configuration.md").read_text()
    parts = [page[: page.index("-->") + len("-->")]]
    for group, settings in groupby(SETTINGS, key=lambda setting: setting.group):
        rows = (
            (
                f"`{setting.flag}`",
                "**required**" if setting.required else setting.default_text,
                setting.kind.expected,
                setting.help,
            )
            for setting in settings
        )
        parts += [f"### {group}", _table(("flag", "default", "value", "description"), rows)]
    return "\n\n".join(parts) + "\n"


def metrics_page() -> str:
    rows = (
        (f"`{each.name}`", each.kind, ", ".join(each.labels), _with_code_spans(each.help))
        for each in metrics()
    )
    parts = [
        "# Metrics",
        NOTE,
        "`GET /metrics` returns these in Prometheus' text format. A metric is absent on nodes whose role or "
        "settings it does not apply to. [Alerts](operations.md) has rules and a dashboard.",
        _table(("name", "type", "labels", "description"), rows),
        "The standard process metrics cover the main process only: "
        + ", ".join(f"`{name}`" for name in PROCESS_METRICS)
        + ". "
        "Nodes also export some of [etcd's metrics](etcd.md).",
    ]
    return "\n\n".join(parts) + "\n"


def _with_code_spans(help: str) -> str:
    return re.sub(r"--[\w-]+|\w+_\w+", r"`\g<0>`", help)


def status_page() -> str:
    top = fields()
    parts = [
        "# Status and alarms",
        NOTE,
        "`GET /v1/status` returns one node's view, and works without a leader. `raftkv status` shows it "
        "for all nodes.",
        _field_table(field for field in top if not field.members),
    ]
    for field in top:
        if field.members:
            parts += [f"## `{field.path}`", field.description, _field_table(_flattened(field.members))]
    parts += [
        "## Alarm names",
        "Alarms appear in `alarms`, and as the metric `raftkv_alarm`. See [alerts](operations.md).",
        _table(("alarm", "description"), ((f"`{name}`", text) for name, text in ALARMS.items())),
    ]
    return "\n\n".join(parts) + "\n"


def _flattened(members: Iterable[Field]) -> Iterator[Field]:
    for field in members:
        yield field
        yield from _flattened(field.members)


def _field_table(shown: Iterable[Field]) -> str:
    return _table(("field", "description"), ((f"`{each.path}`", each.description) for each in shown))


# --- the command line ------------------------------------------------------------------------------------


def commands(command: click.Command = cli, *path: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Lists every command with its path, each group before its subcommands."""
    yield ("raftkv", *path), command
    if isinstance(command, click.Group):
        ctx = click.Context(command)
        for name in command.list_commands(ctx):
            found = command.get_command(ctx, name)
            assert found is not None
            yield from commands(found, *path, name)


def cli_page() -> str:
    """Shared options appear once, at the top. The settings of `serve` are in configuration.md."""
    shared = _shared_options()
    parts = [
        "# The command line",
        NOTE,
        "`scripts/venv` puts `raftkv` into `.venv/bin`. `--help` prints what this page says of a command. "
        "`raftkv completion SHELL` prints the completion script for bash, zsh or fish.",
        EXIT_CODES_HELP,
        "## Common options",
        "Commands that talk to nodes take these options.",
        _help(("raftkv", "COMMAND"), click.Command(None, params=list(shared.values()))),
    ]
    for words, command in commands():
        own = [option for option in command.params if not _is_left_out(words, option, shared)]
        parts.append(f"{'#' * min(4, len(words) + 1)} {' '.join(words)}")
        parts.append(_help(words, command, own))
        if words == ("raftkv", "serve"):
            parts.append("Every [setting](configuration.md#settings) is an option of this command.")
        elif any(option.name in shared for option in command.params):
            parts.append("Plus the [common options](#common-options).")
    return "\n\n".join(parts) + "\n"


def _shared_options() -> dict[str | None, click.Parameter]:
    """Returns the options of `status` by name: endpoints, connection settings and output format."""
    status = cli.get_command(click.Context(cli), "status")
    assert status is not None
    return {option.name: option for option in status.params}


def _is_left_out(
    words: tuple[str, ...], option: click.Parameter, shared: Mapping[str | None, click.Parameter]
) -> bool:
    if words == ("raftkv", "serve"):
        return option.name in SETTING_BY_NAME
    common = shared.get(option.name)
    return common is not None and common.to_info_dict() == option.to_info_dict()


def _help(words: tuple[str, ...], command: click.Command, params: list[click.Parameter] | None = None) -> str:
    """Returns click's help text at a fixed width instead of the terminal's."""
    shown = copy.copy(command)
    shown.params = command.params if params is None else params
    shown.add_help_option = False
    shown.epilog = (command.epilog or "").replace(EXIT_CODES_HELP, "").rstrip()
    context = click.Context(
        shown, info_name=" ".join(words), terminal_width=WIDTH, max_content_width=WIDTH, color=False
    )
    return f"```text\n{shown.get_help(context).strip()}\n```"


# --- the HTTP interface ----------------------------------------------------------------------------------


def api_page() -> str:
    """Parameters that many operations share are described once, and so is each problem."""
    described = document("")
    shared = _shared_parameters(described)
    usual = _usual_problems(described)
    parts = [
        "# HTTP reference",
        NOTE,
        "Each node serves this reference as `/openapi.json`, and at `/docs` as a page to try it. "
        "[HTTP in practice](http.md) explains it by examples.",
        "Every answer has the headers "
        + ", ".join(f"`{name}`" for name in _common(described))
        + ". Every GET works as a HEAD too. Any operation may answer "
        + ", ".join(f"`{code}`" for code in usual)
        + "; [Problems](#problems) explains each code.",
        "## Common parameters",
        _table(("parameter", "in", "what"), (_parameter(each) for each in shared.values())),
    ]
    for path, methods in described["paths"].items():
        for method, operation in methods.items():
            if method != "head":
                parts += _operation(path, method.upper(), operation, described, shared, usual)
    parts += _problems_table(described)
    return "\n\n".join(parts) + "\n"


def _usual_problems(described: Mapping[str, Any]) -> list[str]:
    """Returns the problems that at least half of the operations can return."""
    found = Counter(
        code
        for methods in described["paths"].values()
        for operation in methods.values()
        for response in operation["responses"].values()
        for code in response.get("x-codes", ())
    )
    operations = sum(map(len, described["paths"].values()))
    return [
        *EVERYWHERE,
        *(code for code, n in found.items() if n >= operations / 2 and code not in EVERYWHERE),
    ]


def _shared_parameters(described: Mapping[str, Any]) -> dict[str, Any]:
    """By name, those that at least SHARED_MIN operations have in the same words."""
    found = [
        each
        for methods in described["paths"].values()
        for method, operation in methods.items()
        if method != "head"
        for each in operation["parameters"]
    ]
    return {each["name"]: each for each in found if found.count(each) >= SHARED_MIN}


def _common(described: Mapping[str, Any]) -> list[str]:
    return list(described["paths"]["/livez"]["get"]["responses"]["200"]["headers"])


def _operation(
    path: str,
    method: str,
    operation: Mapping[str, Any],
    described: Mapping[str, Any],
    shared: Mapping[str, Any],
    usual: Sequence[str],
) -> list[str]:
    parts = [f"## {method} {path}", operation["summary"] + "."]
    own = [each for each in operation["parameters"] if each != shared.get(each["name"])]
    common = [f"`{each['name']}`" for each in operation["parameters"] if each not in own]
    if own:
        parts.append(_table(("parameter", "in", "what"), (_parameter(each) for each in own)))
    if common:
        parts.append(f"[Common parameters](#common-parameters): {', '.join(common)}.")
    if "requestBody" in operation:
        for kind, content in operation["requestBody"]["content"].items():
            parts.append(f"Body, `{kind}`:")
            parts.append(_block(kind, content.get("example", "")))
    rows, problems = [], []
    for status, response in operation["responses"].items():
        codes = response.get("x-codes", ())
        problems += [f"`{code}`" for code in codes if code not in usual]
        if not codes:
            headers = (f"`{name}`" for name in response["headers"] if name not in _common(described))
            rows.append((status, response["description"], ", ".join(headers)))
    parts.append(_table(("status", "what", "headers of its own"), rows))
    if problems:
        parts.append(f"[Problems](#problems): {', '.join(problems)}.")
    shown = set[str]()
    for status, response in operation["responses"].items():
        if int(status) < 300:
            for kind, block in _answer_examples(response):
                if block not in shown:
                    parts += [f"{status}, `{kind}`:", block]
                shown.add(block)
    return parts


def _parameter(each: Mapping[str, Any]) -> tuple[str, str, str]:
    schema, notes = each["schema"], []
    if "enum" in schema:
        notes.append("one of " + ", ".join(f"`{value}`" for value in schema["enum"]))
    if "default" in schema and schema["type"] != "boolean":
        notes.append(f"default `{schema['default']}`")
    if each["required"]:
        notes.append("required")
    text = each["description"] + (f" ({'; '.join(notes)})" if notes else "")
    return f"`{each['name']}`", each["in"], text


def _answer_examples(response: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for kind, content in response.get("content", {}).items():
        found = content.get("examples") or (
            {"": {"value": content["example"]}} if "example" in content else {}
        )
        for example in found.values():
            yield kind, _block(kind, example["value"])


def _block(kind: str, example: Any) -> str:
    if kind == JSON:
        return f"```json\n{json.dumps(example, indent=2, ensure_ascii=False)}\n```"
    text = example if isinstance(example, str) else json.dumps(example)
    return f"```{'json' if kind == NDJSON else 'text'}\n{text.rstrip()}\n```"


def _problems_table(described: Mapping[str, Any]) -> list[str]:
    examples = described["components"]["examples"]
    rows = []
    for code, row in sorted(STATUS_BY_CODE.items(), key=lambda pair: (pair[1].status, pair[0])):
        outcome = examples[code]["value"]["outcome"]
        rows.append((f"`{code}`", str(row.status), f"`{outcome}`", row.title))
    return [
        "## Problems",
        "Every error is `application/problem+json`. [HTTP in practice](http.md#errors) explains its fields, "
        "and [Troubleshooting](troubleshooting.md#when-a-request-fails) says what to do about each code.",
        _table(("code", "status", "outcome", "what"), rows),
    ]


def _table(head: tuple[str, ...], rows: Any) -> str:
    lines = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    for row in rows:
        lines.append(
            "| " + " | ".join(str(cell).replace("|", "\\|").replace("\n", " ") for cell in row) + " |"
        )
    return "\n".join(lines)
