"""Serves a keepalive stream without a task, for as long as its requests arrive one at a time.

Many clients open a stream for each renewal, as `KeepAliveOnce` of etcd's Go client does. A task would double
the cost of such a call. Every other stream goes on in a task (`grpc_streams.py`), which also reports a
request that is malformed or can't be authenticated.
"""

from __future__ import annotations

from time import monotonic

from raftkv.api.request import Endpoint, Request
from raftkv.errors import RaftkvError
from raftkv.etcd.error_responses import response_status
from raftkv.etcd.errors import Status
from raftkv.etcd.grpc import CANCELLED, OK, STREAMED_BYTES_MAX, Call, UnaryCalls
from raftkv.wire import grpc
from raftkv.wire.http2.grpc_calls import LazyStream
from raftkv.wire.http2.streams import GRPC_CONTENT_HEADERS


def open_keepalive(calls: UnaryCalls, endpoint: Endpoint, stream: LazyStream) -> None:
    stream.listen(_KeepAliveCall(calls, endpoint, stream).advance)


class _KeepAliveCall(Call):
    """A keepalive stream with at most one renewal in flight. It either ends here, or moves to a task."""

    __slots__ = ("_endpoint", "_is_renewing", "_lazy")

    def __init__(self, calls: UnaryCalls, endpoint: Endpoint, stream: LazyStream) -> None:
        super().__init__(calls, stream)
        self._endpoint = endpoint
        self._lazy = stream
        self._is_renewing = False  # Further requests stay unread meanwhile, so responses keep their order.

    def advance(self) -> None:
        """Takes the next step. It runs whenever something arrives on the stream, and after a response."""
        stream = self._lazy
        if stream.lost:
            self._end(CANCELLED)
        elif self._is_renewing:
            return
        elif stream.client_ended and not stream.peek():
            self._end(OK)
        elif not stream.has_unsent and self._start(stream.peek()):
            self._is_renewing = True
            stream.take()
        else:
            stream.continue_in_task()

    def _start(self, data: bytes) -> bool:
        """Returns False, having done nothing, unless `data` is one request that needs no task."""
        try:
            self.calls.check_wanted_leader(self.stream)
            message, compressed = grpc.only_message(data)
            request = self.calls.request(self._endpoint, self, message, monotonic())
        except RaftkvError:
            return False
        return not compressed and len(message) <= STREAMED_BYTES_MAX and self.server.pipeline.start(request)

    def responded(self, request: Request) -> None:
        """Sends the renewal's response, and then handles whatever has arrived meanwhile."""
        stream, response = self._lazy, request.response
        assert response is not None
        self.server.pipeline.measure(request, response, monotonic())
        if stream.ended:
            return
        if response.status != 200:
            self._end(response_status(request, response))
            return
        self._is_renewing = False
        if not stream.has_begun:
            stream.begin(200, GRPC_CONTENT_HEADERS)
        stream.send(grpc.framed(response.body))
        if not stream.ended and (stream.client_ended or stream.peek()):
            self.advance()

    def _end(self, status: Status) -> None:
        """The call's start is counted only now, because a task would have counted it itself."""
        self._lazy.stop_listening()
        self.calls.metrics.start(self._endpoint.label, self.stream.headers)
        self.calls.end(self.stream, status)
