"""Runs the curl examples of the HTTP API reference verbatim, except for the ports."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from cluster.local import find_base_port
from raftkv.api.rest.openapi import document
from scripts.generate.reference_docs import api_page
from scripts.generate.reference_docs.curl import example
from tests.documentation.examples import Shell, sections
from tests.documentation.walk import NODES, PATH, START_CLUSTER, Walk

# Each request reports its status on stderr, even within a pipeline.
REPORT_STATUS = r"""curl() { command curl --write-out '%{stderr}%{http_code}\n' "$@"; }"""
CURL_TIMED_OUT = 28


@pytest.mark.needs("curl", "jq")
def test_every_operation_has_an_example_that_returns_a_documented_success(tmp_path: Path) -> None:
    page = sections(api_page())
    operations = {
        f"{method.upper()} {path}": operation
        for path, methods in document("")["paths"].items()
        for method, operation in methods.items()
        if method != "head"
    }
    with (
        Walk(tmp_path, environment={"PATH": PATH}, base_port=find_base_port(NODES)) as walk,
        Shell(tmp_path, {}) as shell,
    ):
        walk.run_page(START_CLUSTER.replace("--detach", "--detach --no-auth"))
        shell.run(REPORT_STATUS)
        for title, operation in operations.items():
            shown = example(operation["operationId"])
            assert f"```sh\n{shown.script}\n```" in page[title]
            for command in (*shown.setup, shown.request, *shown.cleanup):
                is_endless = "/v1/watch" in command
                code, output, errors = shell.run(walk.with_ports(command) + " --max-time 2" * is_endless)
                context = f"{title}\n{command}\n{output}\n{errors}"
                assert code == (CURL_TIMED_OUT if is_endless else 0), context
                status = errors.split()[-1]
                assert status.startswith("2"), context
                if command == shown.request:
                    assert status in operation["responses"], context


def test_every_operation_names_the_parameters_that_it_accepts() -> None:
    page = sections(api_page())
    for path, methods in document("")["paths"].items():
        for method in methods.keys() - {"head"}:
            text = page[f"{method.upper()} {path}"]
            common = "".join(re.findall(r"(?m)^\[Common parameters\].*", text))
            own = re.findall(r"(?m)^\| `([^`]+)` \| (?:path|query|header) \|", text)
            named = [*own, *re.findall(r"`([^`]+)`", common), "Request-Id"]
            assert sorted(named) == sorted(each["name"] for each in methods[method]["parameters"])
