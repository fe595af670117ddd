"""Notices when a reader would resume from a revision or a cursor in another cluster. PURE."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

from raftkv.client.responses import Compacted, Problem, Response


class Lineage:
    """The cluster to which a reader's revision belongs.

    An endpoint can be switched to another cluster, where the same revision stands for other data. A cluster
    that was restored from this one is an exception, because it knows which revisions the two share."""

    def __init__(self, cluster: str = "") -> None:
        self._cluster = cluster  # If it is empty, the next response decides.

    def continues_in(self, headers: Mapping[str, str]) -> bool:
        """Moves to the cluster of a response with these headers, unless the revision is not valid there."""
        cluster = headers.get("raftkv-cluster", self._cluster)
        if self._cluster not in ("", cluster, *headers.get("raftkv-predecessors", "").split()):
            return False
        self._cluster = cluster
        return True

    def checked(self, response: Response) -> Response:
        """Returns the response, or raises Compacted if it comes from an unrelated cluster."""
        if not self.continues_in(response.headers):
            detail = "the endpoint leads to another cluster than the one that this read began on; start again"
            raise Compacted(
                Problem(HTTPStatus.GONE.value, "compacted", detail, "not_applied", retryable=False)
            )
        return response

    def forget(self) -> None:
        """Accepts any cluster next, for a reader that has started over."""
        self._cluster = ""
