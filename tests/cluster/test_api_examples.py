"""Runs the curl examples of the HTTP API reference verbatim, except for the ports."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.local import find_base_port
from scripts.generate.reference_docs import api_page
from scripts.generate.reference_docs.curl import example
from scripts.generate.reference_docs.http_api import SECTIONS, endpoints
from tests.documentation.examples import Shell
from tests.documentation.walk import NODES, PATH, START_CLUSTER, Walk

# Each request reports its status on stderr, even within a pipeline.
REPORT_STATUS = r"""curl() { command curl --write-out '%{stderr}%{http_code}\n' "$@"; }"""
CURL_TIMED_OUT = 28


@pytest.mark.needs("curl", "jq")
def test_every_operation_has_an_example_that_returns_a_documented_success(tmp_path: Path) -> None:
    page = api_page()
    with (
        Walk(tmp_path, environment={"PATH": PATH}, base_port=find_base_port(NODES)) as walk,
        Shell(tmp_path, {}) as shell,
    ):
        walk.run_page(START_CLUSTER.replace("--detach", "--detach --no-auth"))
        shell.run(REPORT_STATUS)
        for function in filter(None, (section.function for section in SECTIONS)):
            assert function in page
            shell.run(walk.with_ports(function))
        for endpoint in endpoints():
            title, operation, shown = endpoint.title, endpoint.operation, example(endpoint.route.name)
            assert f"### {title}\n\n{operation['summary']}.\n\n```sh\n{shown.script}\n```" in page
            for command in (*shown.setup, shown.request, *shown.cleanup):
                is_endless = "/v1/watch" in command
                code, output, errors = shell.run(walk.with_ports(command) + " --max-time 2" * is_endless)
                context = f"{title}\n{command}\n{output}\n{errors}"
                assert code == (CURL_TIMED_OUT if is_endless else 0), context
                status = errors.split()[-1]
                assert status.startswith("2"), context
                if command == shown.request:
                    assert status in operation["responses"], context
