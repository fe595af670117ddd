"""An HTTP client that sends each request once. The Python client would hide a refusal by retrying, and many
tests patch it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from typing import Any

from tests.support.local_cluster import LocalCluster
from tests.support.waiting import HANG_S

Body = bytes | dict[str, Any] | None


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

    def __call__(self, method: str, path: str, body: Body = None) -> Any:
        """Returns the response's body, which is parsed if it is JSON. Raises NotServed."""
        response = self.open(method, path, body)
        with self._reporting(method, path):
            data = response.read()
        return json.loads(data) if response.headers.get_content_type() == "application/json" else data

    def open(self, method: str, path: str, body: Body = None) -> HTTPResponse:
        """Returns a successful response, with its body unread. Raises NotServed."""
        self.send(method, path, body)
        with self._reporting(method, path):
            response = self._connection.getresponse()
            if response.status >= 300:
                raise NotServed(f"{method} {path} at {self.node}: {response.status} {response.read()!r}")
        return response

    def send(self, method: str, path: str, body: Body = None) -> None:
        """Does not wait for the response."""
        headers = self._headers
        if isinstance(body, dict):
            body, headers = json.dumps(body).encode(), {**headers, "Content-Type": "application/json"}
        with self._reporting(method, path):
            self._connection.request(method, path, body, headers)

    @contextmanager
    def _reporting(self, method: str, path: str) -> Iterator[None]:
        try:
            yield
        except (OSError, HTTPException) as error:
            self.close()
            raise NotServed(f"{method} {path} at {self.node}: {error!r}") from error
