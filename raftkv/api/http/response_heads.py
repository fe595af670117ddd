"""The header lines that every HTTP response has."""

from __future__ import annotations

import time
from email.utils import formatdate

from raftkv.api.pipeline.request import Request
from raftkv.api.wire.origins import RESOURCE_POLICY
from raftkv.api.wire.responses import STATUS_LINES, Response, StaticFile
from raftkv.service.kv_service import KVService

REVISION = "Raftkv-Revision"


class ResponseHeads:
    def __init__(self, service: KVService) -> None:
        self._name = service.name
        self._consensus = service.consensus
        self._leadership: object = None
        self._valid_until = 0.0
        self._common = ""

    def common(self, request: Request, response: Response, now: float) -> str:
        """Returns the lines that change only with the leadership or once a second. `now` is monotonic.

        A redirect names the leader by the same URL as its `Location`."""
        leadership = self._consensus.leadership
        if leadership is not self._leadership or now >= self._valid_until:
            second, past = divmod(time.time(), 1.0)
            self._leadership, self._valid_until = leadership, now + 1.0 - past
            leader = f"Raftkv-Leader: {leadership.leader_url}\r\n" if leadership.leader_url else ""
            ids = " ".join(leadership.predecessors)
            predecessors = f"Raftkv-Predecessors: {ids}\r\n" if ids else ""
            self._common = (
                f"Date: {formatdate(second, usegmt=True)}\r\n"
                # Revalidating is not enough. An ETag stays the same while `expires_in_ms` runs down, and
                # another cluster at the same URL uses the same ETags.
                "Cache-Control: no-store\r\n"
                "Raftkv-Multiplex: 1\r\n"
                f"Raftkv-Served-By: {self._name}\r\n"
                f"{predecessors}{leader}Raftkv-Term: {leadership.term}\r\n"
            )
        if response.status == 307 and (url := request.published_url(leadership.leader or "")):
            return self._common.replace(f"Leader: {leadership.leader_url}\r", f"Leader: {url}\r")
        if type(response) is StaticFile:
            return self._common.replace("Cache-Control: no-store", "Cache-Control: no-cache")
        return self._common

    def own(self, request: Request, response: Response) -> str:
        """Returns the per-request lines. If the response already has a revision header, this node's revision
        is left out: the response's comes from a list, or from a leader that is ahead of this node."""
        policy = RESOURCE_POLICY if request.head.from_browser else ""
        if response.headers and REVISION in dict(response.headers):
            return f"Request-Id: {request.request_id}\r\n{policy}"
        revision = self._consensus.machine.revision if request.revision is None else request.revision
        return f"Raftkv-Revision: {revision}\r\nRequest-Id: {request.request_id}\r\n{policy}"

    def http1(self, request: Request, response: Response, fields: str, ending: str, now: float) -> bytes:
        """Returns the status line and all headers for HTTP/1.1. `fields` has the response's own header lines,
        and `ending` any Connection header and the final empty line."""
        status = STATUS_LINES[response.status]
        common, own = self.common(request, response, now), self.own(request, response)
        return f"{status}{common}{own}{request.extra_headers}{fields}{ending}".encode()
