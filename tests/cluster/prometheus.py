"""A real Prometheus that scrapes a cluster."""

from __future__ import annotations

import http.client
import json
import subprocess
import time
from pathlib import Path
from typing import Any
from urllib.parse import quote

import yaml

from cluster.local import find_base_port
from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S
from tests.unit.cluster.alert_rules import MONITORING


class Prometheus:
    """A real Prometheus that scrapes the nodes every second and evaluates the rules."""

    def __init__(self, nodes: LocalCluster, directory: Path) -> None:
        self._port = find_base_port(1)
        scrape = {
            "job_name": "raftkv",
            "scheme": "https",
            "tls_config": {"ca_file": str(nodes.tls_dir / "ca.pem")},
            "static_configs": [
                {"targets": [nodes.api_url(name).removeprefix("https://") for name in nodes.names]}
            ],
        }
        if nodes.token:
            scrape["authorization"] = {"credentials": nodes.token}
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(MONITORING / "alerts.yml")],
            "scrape_configs": [scrape],
        }
        (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
        self._log = (directory / "log").open("wb")
        self._process = subprocess.Popen(
            [
                "prometheus",
                f"--config.file={directory / 'prometheus.yml'}",
                f"--storage.tsdb.path={directory / 'data'}",
                f"--web.listen-address=127.0.0.1:{self._port}",
            ],
            stdout=self._log,
            stderr=subprocess.STDOUT,
        )

    def close(self) -> None:
        self._process.terminate()
        self._process.wait(HANG_S)
        self._log.close()

    def get(self, path: str) -> Any:
        """Returns None if Prometheus does not respond yet."""
        status, body = _get(self._port, path)
        document = None if status in (0, 503) else json.loads(body)
        assert document is None or document["status"] == "success", (path, document)
        return document and document["data"]

    def query(self, expression: str) -> list[Any]:
        result = self.get(f"/api/v1/query?query={quote(expression, safe='')}")
        return [] if result is None else list(result["result"])

    def wait(self, expression: str, timeout_s: float = 60) -> list[Any]:
        """Returns the first non-empty result."""
        deadline = time.monotonic() + timeout_s
        while not (result := self.query(expression)):
            assert time.monotonic() < deadline, f"no result for {expression} in {timeout_s} s"
            assert self._process.poll() is None, "Prometheus ended"
            time.sleep(0.2)
        return result


def _get(port: int, target: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    try:
        connection.request("GET", target)
        response = connection.getresponse()
        return response.status, response.read()
    except ConnectionRefusedError:
        return 0, b""
    finally:
        connection.close()
