"""The examples on embedding and replicated objects, which start their own nodes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from cluster.local import find_base_port
from tests.documentation.walk import PATH, Walk

DOCS = Path(__file__).parents[2] / "docs"


class WalkWithBarePorts(Walk):
    def with_ports(self, text: str) -> str:
        return re.sub(r"\b84([0-2]\d)\b", lambda port: str(self.base_port + int(port[1])), text)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["guide/embed-in-python.md", "guide/replicated-objects.md", "reference/replicated-objects.md"]
)
def test_examples_match_their_documented_output(name: str, tmp_path: Path) -> None:
    environment = {"PATH": PATH, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    with WalkWithBarePorts(tmp_path, environment=environment, base_port=find_base_port(3)) as walk:
        assert walk.run_page((DOCS / name).read_text()) > 0
