"""The chart values that the manual shows."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from tests.chart.rendering import CHART
from tests.chart.schemas import (
    VERSIONS,  # noqa: F401  # a fixture
    cache_schemas,  # noqa: F401  # a fixture
)

FILES = sorted((CHART / "examples").glob("*.yaml"))


def values_in(path: Path) -> Mapping[str, Any]:
    document: dict[str, Any] = yaml.safe_load(path.read_text())
    match document.get("kind"):
        case "Application":
            document = document["spec"]["source"]["helm"]["valuesObject"]
        case "HelmRelease":
            document = document["spec"]["values"]
    return document


VALUES = {path.stem: values_in(path) for path in FILES}
