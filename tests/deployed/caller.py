"""An HTTP client that sends each request once. The Python client would hide a refusal by retrying, and many
tests patch it."""

from __future__ import annotations

import json
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from typing import Any

from cluster.local import LocalCluster
from tests.waiting import HANG_S


class NotServed(AssertionError):
    """A request got an error status, or no response."""


class Caller:
    """One connection to one node. The next request opens it again after `close` or a failure."""

    def __init__(self, cluster: LocalCluster, node: str, token: str | None) -> None:
        self.node = node
        self._headers = {"Authorization": f"Bearer {token}"}
        self._connection = HTTPSConnection(
            cluster.host(node), cluster.api_port(node), timeout=HANG_S, context=cluster.client_tls
        )

    def __enter__(self) -> Caller:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._connection.close()

    def __call__(self, method: str, path: str, body: bytes | dict[str, Any] | None = None) -> Any:
        """Returns the response's body, which is parsed if it is JSON. Raises NotServed."""
        try:
            self.send(method, path, body)
            response = self.response()
            data = response.read()
        except (OSError, HTTPException) as error:
            self.close()
            raise NotServed(f"{method} {path} at {self.node}: {error!r}") from error
        if response.status >= 300:
            raise NotServed(f"{method} {path} at {self.node}: {response.status} {data[:500]!r}")
        return json.loads(data) if response.headers.get_content_type() == "application/json" else data

    def send(self, method: str, path: str, body: bytes | dict[str, Any] | None = None) -> None:
        headers = self._headers
        if isinstance(body, dict):
            body, headers = json.dumps(body).encode(), {**headers, "Content-Type": "application/json"}
        self._connection.request(method, path, body, headers)

    def response(self) -> HTTPResponse:
        return self._connection.getresponse()
