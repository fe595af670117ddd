"""Renders the chart with Helm's engine, and finds objects in the output."""

from __future__ import annotations

import base64
import copy
import json
import shutil
import tempfile
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import helm_python
import yaml

CHART = Path(__file__).parents[2] / "helm" / "raftkv"
RELEASE, NAMESPACE = "kv", "prod"
NAME = "kv-raftkv"  # the name of that release's objects
LOOKUP = "(lookup .version .kind .root.Release.Namespace .name)"

Object = dict[str, Any]


@cache
def _chart() -> helm_python.Chart:
    return helm_python.Chart.load(CHART)


@cache
def _chart_with_fake_lookup() -> helm_python.Chart:
    """Copies the chart so that `lookup` reads from the values, since the engine has no cluster."""
    with tempfile.TemporaryDirectory() as directory:
        copied = shutil.copytree(CHART, Path(directory) / CHART.name)
        helpers = copied / "templates" / "_helpers.tpl"
        text = helpers.read_text()
        assert text.count(LOOKUP) == 1
        assert sum(path.read_text().count("(lookup ") for path in copied.rglob("templates/*.*")) == 1
        helpers.write_text(
            text.replace(
                LOOKUP, '(index .root.Values.global.there (printf "%s/%s" .kind .name) | default dict)'
            )
        )
        return helm_python.Chart.load(copied)


def render(
    values: Mapping[str, Any] | None = None, *, existing: Iterable[Object] | None = None, **options: Any
) -> dict[str, str]:
    """Returns the text of each template.

    `existing` has the objects that `lookup` finds; None disables it. Raises helm_python.HelmError if the
    schema or a template rejects the values.
    """
    options = {"name": RELEASE, "namespace": NAMESPACE, **options}
    values = dict(values or {})
    if existing is None:
        return _chart().render(values, **options)
    by_name = {f"{manifest['kind']}/{manifest['metadata']['name']}": manifest for manifest in existing}
    # An empty name looks up a list.
    for kind in ("Secret", "Job"):
        by_name[f"{kind}/"] = {"items": [each for each in by_name.values() if each.get("kind") == kind]}
    # Helm's role may be able to list Jobs, but not to get one.
    by_name = {name: each for name, each in by_name.items() if each.get("kind") != "Job"}
    return _chart_with_fake_lookup().render({**values, "global": {"there": by_name}}, **options)


def objects(values: Mapping[str, Any] | None = None, **options: Any) -> list[Object]:
    return copy.deepcopy(_objects(json.dumps(values or {}), json.dumps(options)))


@cache
def _objects(values: str, options: str) -> list[Object]:
    rendered = render(json.loads(values), **json.loads(options))
    texts = (text for path, text in rendered.items() if path.endswith(".yaml"))
    return [
        manifest for text in texts for manifest in yaml.load_all(text, Loader=yaml.CSafeLoader) if manifest
    ]


def one(manifests: Iterable[Object], kind: str, name: str | None = None) -> Object:
    (match,) = (
        manifest
        for manifest in manifests
        if manifest["kind"] == kind and name in (None, manifest["metadata"]["name"])
    )
    return match


def pod_of(manifests: Iterable[Object]) -> Object:
    """Returns the nodes' pod template."""
    template: Object = one(manifests, "StatefulSet")["spec"]["template"]
    return template


def container(template: Object, name: str = "raftkv") -> Object:
    spec = template["spec"]
    (match,) = (
        candidate
        for candidate in (*spec.get("initContainers", ()), *spec["containers"])
        if candidate["name"] == name
    )
    return dict(match)


def secret_bytes(secret: Object, key: str) -> bytes:
    return base64.b64decode(secret["data"][key])
