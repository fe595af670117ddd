"""Makes single attempts at a request, on pooled connections to the nodes.

If there is no response, the error says whether the node may have received the request. That decides whether a
write can be sent again. Nothing here retries, and `sessions.py` keeps aiohttp from doing so.

Every success that leaves this module is a node's. Any other, such as a proxy's maintenance page with status
200, raises NotARaftkv.
"""

from __future__ import annotations

import asyncio
import errno
import io
import os
import re
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import nullcontext, suppress
from functools import cache
from http import HTTPStatus
from pathlib import Path
from typing import Final
from weakref import WeakKeyDictionary

import aiohttp
from yarl import URL

from raftkv.client.credentials import CredentialSource
from raftkv.client.responses import NotARaftkv, Response, not_a_raftkv
from raftkv.client.retry import ATTEMPT_TIMED_OUT
from raftkv.client.transport.sessions import (
    Link,
    Pool,
    Purpose,
    RankingResolver,
    close_session,
    current_link,
    is_instrumented,
    open_files_max,
    open_session,
)
from raftkv.errors import without_credentials
from raftkv.net.tls.contexts import system_context
from raftkv.system.threads import FORKED

# The timeout for connecting, including TLS. It doubles for a node each time that it expires.
CONNECT_SECONDS: Final = 1.0
CONNECT_SECONDS_MAX: Final = 4.0
# The timeout for a stream's response headers, which come with its first line.
STREAM_OPEN_SECONDS: Final = 10.0
LINE_BYTES_MAX: Final = 64 << 20  # The size limit for a line of a batch response or an export.
PLAIN_BODY_BYTES_MAX: Final = 1 << 20  # aiohttp warns of larger bodies that are bytes
CLOSED: Final = "this client is closed; create a new one"
TRANSPORT_ERRORS: Final = (aiohttp.ClientError, TimeoutError, OSError)

# In this header, a restored cluster lists the IDs of the clusters that it has replaced. The client repeats
# them in its requests. If one of those old clusters is still running, it finds its own ID there, and rejects
# the request instead of serving outdated data.
PREDECESSORS: Final = "Raftkv-Predecessors"
PREDECESSORS_MAX: Final = 8  # more restores than a client lives through, and still a short header
_CLUSTER_ID = re.compile(r"[0-9a-f]{32}")


class NoResponse(Exception):
    """No complete response arrived. If `connected` is false, no node received any of the request. With
    `at_limit`, the cause is a limit of this process, and not the node. With `timed_out`, nothing has failed
    but the attempt's time is up."""

    def __init__(
        self, detail: str, *, connected: bool, at_limit: bool = False, timed_out: bool = False
    ) -> None:
        super().__init__(without_credentials(detail))
        self.connected = connected
        self.at_limit = at_limit
        self.timed_out = timed_out


class Connections:
    """The client's connection pools. The owner must call `close`."""

    def __init__(
        self,
        headers: Mapping[str, str],
        tls: ssl.SSLContext | None,
        token: str | Path | None = None,
    ) -> None:
        self._headers = headers
        self.credentials = CredentialSource(token, tls)
        self._resolver = RankingResolver()
        self.is_instrumented = False  # whether a tracing library observes the requests
        # The increased timeouts for nodes whose latest connection has timed out.
        self._connect_s: dict[str, float] = {}
        self._sessions: dict[Pool, aiohttp.ClientSession] = {}
        self._stream_links: WeakKeyDictionary[aiohttp.ClientResponse, Link] = WeakKeyDictionary()
        self._pid: int | None = None  # the process that has opened the sessions, if any
        self._loop: asyncio.AbstractEventLoop | None = None  # The sessions belong to this loop.
        self._loop_lock = threading.Lock()  # two threads may find the loop closed at once
        self._closed = False
        self.predecessors = ""  # The IDs of the clusters that a restore or a recovery has replaced.

    async def request(
        self,
        method: str,
        url: URL,
        body: bytes | AsyncIterator[memoryview],
        headers: Mapping[str, str],
        *,
        fresh: bool,
        purpose: Purpose = Purpose.CALL,
        timeout_s: float | None = None,
        link: Link | None = None,
    ) -> Response:
        """Returns the complete response, whatever its status, or the open stream of a large value. Raises
        NoResponse.

        With `fresh`, the request gets a new connection. The node may have just closed a keep-alive
        connection, which would needlessly leave a write without an idempotency key with an unknown outcome.
        Without `timeout_s`, only connecting has a time limit. A caller passes its own `link` to follow the
        attempt's progress.
        """
        data: object = body or None
        if isinstance(body, bytes) and len(body) > PLAIN_BODY_BYTES_MAX:
            data = io.BytesIO(body)
        link = link or Link()
        try:
            async with nullcontext() if timeout_s is None else asyncio.timeout(timeout_s):
                response = await self._start(method, url, data, headers, link, Pool(fresh, purpose))
                # These headers mark a large value, whose body the caller reads at its own pace.
                if "Repr-Digest" in response.headers and "Accept-Ranges" in response.headers:
                    return Response(response.status, _headers_of(response), body=b"", stream=response)
                return await self._read_response(response, link)
        except TRANSPORT_ERRORS as error:
            raise _no_response(method, url, link, error) from error

    async def multiplex(
        self,
        url: URL,
        body: bytes,
        headers: Mapping[str, str],
        *,
        link: Link,
        on_lines: Callable[[Mapping[str, str], bytes], bool],
    ) -> Response:
        """Posts a batch of calls. If a node accepts it, `on_lines` gets the headers and each run of complete
        lines, and returns whether it expects more. Raises NoResponse."""
        pool = Pool(fresh=False, purpose=Purpose.CALL)
        try:
            async with await self._start("POST", url, body, headers, link, pool) as response:
                rest, common = b"", _headers_of(response)
                if response.status != HTTPStatus.OK:
                    return await self._read_response(response, link)
                while len(rest) <= LINE_BYTES_MAX and (chunk := await response.content.readany()):
                    lines, _, rest = (rest + chunk).rpartition(b"\n")
                    # Only a partial line counts as progress, because the other calls' responses wait behind
                    # it. After a complete line, the node may still be stuck on those calls.
                    if rest:
                        link.note_progress()
                    if not on_lines(common, lines):
                        break
                if not response.content.at_eof():  # Only a complete response frees its connection for reuse.
                    async with asyncio.timeout(CONNECT_SECONDS):
                        await response.content.readany()
                return Response(response.status, common, b"")
        except TRANSPORT_ERRORS as error:
            raise _no_response("POST", url, link, error) from error
        except NotARaftkv as error:  # A proxy may have its page only for this route.
            raise NoResponse(error.problem.detail, connected=True) from error

    async def open(
        self,
        method: str,
        url: URL,
        body: AsyncIterator[bytes] | None,
        headers: Mapping[str, str],
        *,
        purpose: Purpose = Purpose.CALL,
        timeout_s: float = STREAM_OPEN_SECONDS,
        link: Link | None = None,
    ) -> Response:
        """Starts a streaming request. A successful response has a `stream`, which the caller must close.
        Raises NoResponse if the connection fails or the response does not begin within `timeout_s`, which is
        capped at STREAM_OPEN_SECONDS."""
        link = link or Link()
        if url.scheme == "https":  # The client closes it. If the server does, aiohttp can drop the last data.
            headers = {"Connection": "keep-alive", **headers}
        try:
            async with asyncio.timeout(min(timeout_s, STREAM_OPEN_SECONDS)):
                response = await self._start(method, url, body, headers, link, Pool(True, purpose))
                if response.status < 300:
                    self._stream_links[response] = link
                    return Response(response.status, {}, b"", stream=response)
                return await self._read_response(response, link)
        except TRANSPORT_ERRORS as error:
            raise _no_response(method, url, link, error) from error

    def avoid(self, stream: aiohttp.ClientResponse) -> None:
        """Like `Link.avoid`, for a stream from `open` that has failed after it began."""
        if (link := self._stream_links.get(stream)) is not None:
            link.avoid()

    async def _start(
        self, method: str, url: URL, data: object, headers: Mapping[str, str], link: Link, pool: Pool
    ) -> aiohttp.ClientResponse:
        """Sends the request, and returns once the response's headers have arrived."""
        connect_s = self._connect_s.get(url.raw_authority, CONNECT_SECONDS)
        if self.predecessors:
            headers = {PREDECESSORS: self.predecessors, **headers}
        link.credentials = credentials = self.credentials.current(link.credentials)
        current_link.set(link)
        try:
            response = await self.session(fresh=pool.fresh, purpose=pool.purpose).request(
                method,
                url,
                data=data,
                headers=credentials.authorize(headers),
                allow_redirects=False,
                ssl=(credentials.tls or system_context()) if url.scheme == "https" else True,
                # A lease renewal has no connect timeout. It is also sent to another node or address if this
                # one is slow, so abandoning the handshake would gain nothing.
                timeout=_timeout(None if pool.purpose is Purpose.RENEWAL else connect_s),
            )
        except aiohttp.ServerTimeoutError:
            self._connect_s[url.raw_authority] = min(2 * connect_s, CONNECT_SECONDS_MAX)
            raise
        except aiohttp.ClientConnectionError:
            self.credentials.reload()  # A node rejects a client certificate by closing the connection.
            raise
        finally:
            current_link.set(None)
        if response.status < 300 and "Raftkv-Served-By" not in response.headers:
            response.close()
            link.avoid()
            raise not_a_raftkv(
                f"{method} {url.origin()}: status {response.status} from a proxy or another server, not from "
                "a raftkv node: it has no Raftkv-Served-By header"
            )
        if response.status < 500:
            link.keep()
        if not link.is_reused:
            self._connect_s.pop(url.raw_authority, None)
        if (named := response.headers.get(PREDECESSORS)) and named != self.predecessors:
            # Merge the IDs, because a late response from a replaced cluster lists fewer of them.
            ids = dict.fromkeys(_CLUSTER_ID.findall(f"{named} {self.predecessors}"))
            self.predecessors = " ".join(list(ids)[:PREDECESSORS_MAX])
        return response

    async def _read_response(self, response: aiohttp.ClientResponse, link: Link) -> Response:
        body = io.BytesIO()  # Joining the pieces would take twice the memory, and with it more page faults.
        async with response:
            while not response.content.is_eof():
                body.write(await response.content.readany())
                link.note_progress()
            body.write(await response.read())
        is_outdated = self.credentials.are_outdated(link.credentials, response.status)
        return Response(response.status, _headers_of(response), body.getvalue(), None, is_outdated)

    async def look_up(self, origin: str, timeout_s: float) -> None:
        """Waits up to `timeout_s` for the node's host name to be resolved. A request would wait only briefly
        for that, and then try another node."""
        self.adopt_loop()
        with suppress(ValueError):  # A request to a malformed URL reports that.
            await self._resolver.learn(URL(origin).raw_host or "", timeout_s)

    def session(self, *, fresh: bool = False, purpose: Purpose = Purpose.CALL) -> aiohttp.ClientSession:
        """Returns the session of that `Pool`."""
        self.adopt_loop()
        pool = Pool(fresh, purpose)
        if (session := self._sessions.get(pool)) is None:
            tls = self.credentials.current().tls
            session = self._sessions[pool] = open_session(self._headers, tls, self._resolver, pool)
            self.is_instrumented = is_instrumented(session)
        return session

    def adopt_loop(self) -> asyncio.AbstractEventLoop:
        """Returns the running loop, and moves to it if the previous one is closed, as after `asyncio.run`.
        Raises RuntimeError if the client can't be used here."""
        if self._closed:
            raise RuntimeError(CLOSED)
        if self._sessions and self._pid != os.getpid():
            raise RuntimeError(f"this client {FORKED}")
        if (loop := asyncio.get_running_loop()) is not self._loop:
            with self._loop_lock:
                if self._loop is not None and not self._loop.is_closed():
                    raise RuntimeError(
                        "this Client belongs to another event loop, and has sent nothing; create a Client "
                        "for each loop, or share a SyncClient"
                    )
                # Without their loop, only the garbage collector can close the previous sockets.
                self._loop = loop
                self._pid = os.getpid()
                self._sessions = {}
                self._resolver = RankingResolver()
        return loop

    async def close(self) -> None:
        """Returns once every connection is closed, so that the event loop can be closed too."""
        self._closed = True  # a request in flight must not open another session
        if self._pid != os.getpid():  # the connections, if there are any, are the parent's
            return
        sessions = [] if self._loop is None or self._loop.is_closed() else list(self._sessions.values())
        self._sessions.clear()
        for session in sessions:
            await close_session(session)


async def read_lines(
    response: aiohttp.ClientResponse,
    silence_s: float,
    *,
    bytes_max: float = LINE_BYTES_MAX,
    is_idle: Callable[[], bool] = lambda: False,
) -> AsyncIterator[bytes]:
    """Yields the lines of a streamed response without their newlines. Raises one of TRANSPORT_ERRORS.

    Silence is an error unless `is_idle`, because a host that loses power closes no connections.
    """
    async for lines in read_groups_of_lines(response, silence_s, bytes_max=bytes_max, is_idle=is_idle):
        for line in lines:
            yield line


async def read_groups_of_lines(
    response: aiohttp.ClientResponse,
    silence_s: float,
    *,
    bytes_max: float,
    is_idle: Callable[[], bool] = lambda: False,
    heartbeat_silence_s: float | None = None,
) -> AsyncIterator[list[bytes]]:
    """Like `read_lines`, but yields the lines that have arrived together as one list.

    With `heartbeat_silence_s`, empty lines are heartbeats. That limit replaces `silence_s` once the first
    one has shown that they arrive."""
    rest = b""
    while True:
        try:
            async with asyncio.timeout(silence_s):
                chunk = await response.content.readany()
        except TimeoutError:
            if is_idle():
                continue
            # If this process was blocked, the timer may fire although data has arrived.
            if not (chunk := response.content.read_nowait()):
                raise
        if not chunk:
            if rest:
                raise aiohttp.ClientPayloadError("the last line is truncated")
            return
        *lines, rest = (rest + chunk).split(b"\n")
        if heartbeat_silence_s is not None and not all(lines):
            silence_s = min(silence_s, heartbeat_silence_s)
        yield lines
        if len(rest) > bytes_max:
            raise aiohttp.ClientPayloadError(f"the response has a line of more than {bytes_max} bytes")


def _headers_of(response: aiohttp.ClientResponse) -> dict[str, str]:
    return {name.lower(): value for name, value in response.headers.items()}


@cache
def _timeout(connect_s: float | None) -> aiohttp.ClientTimeout:
    return aiohttp.ClientTimeout(total=None, sock_connect=connect_s)


def _no_response(method: str, url: URL, link: Link, error: Exception) -> NoResponse:
    limit = _limit_reached(error)
    if limit is None:
        link.avoid()
    detail = f"{method} {url.origin()}: {limit or _reason(error)}"
    timed_out = type(error) is TimeoutError  # aiohttp's subclasses name a cause, such as a connect timeout.
    return NoResponse(detail, connected=link.established, at_limit=limit is not None, timed_out=timed_out)


def _limit_reached(error: Exception) -> str | None:
    """Names the limit that has kept an attempt from getting a connection, if there is one."""
    if isinstance(error, OSError) and error.errno == errno.EMFILE:
        return (
            f"this process may open only {open_files_max()} files, and each watch or waiter needs one; "
            "raise the limit with `ulimit -n`"
        )
    return None


def _reason(error: Exception) -> str:
    """Prefers the operating system's message, because aiohttp's includes its settings."""
    cause: Exception = error
    if isinstance(error, aiohttp.ClientConnectorError):
        cause = error.os_error
        if isinstance(cause, ConnectionError) and cause.errno:
            return os.strerror(cause.errno).lower()
    return str(cause) or ATTEMPT_TIMED_OUT
