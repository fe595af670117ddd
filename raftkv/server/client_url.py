"""Checks that a node's own client URL leads to its API.

Members don't need the URL, but they hand it to clients, in redirects and in the list of members. A node may
well be unable to reach a URL that works for clients: it may lack the CA that they trust, a client
certificate, or a route. So a running node reports only what would be wrong for every client, and stays ready
even then.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
import ssl
from enum import Enum, auto
from typing import Final
from urllib.parse import urlsplit

from raftkv.model import Member
from raftkv.net.addresses import port_of
from raftkv.net.resolver import Resolver
from raftkv.net.tls.contexts import reason_of
from raftkv.net.tls.credentials import Credentials
from raftkv.node.raft_node import RaftNode

log = logging.getLogger("raftkv.node")

RECHECK_S: Final = 15.0
TIMEOUT_S: Final = 5.0
RESPONSE_BYTES_MAX: Final = 16 << 10

# From OpenSSL's x509_vfy.h: the certificate's dates, and its names.
_WRONG_DATES: Final = (9, 10)
_WRONG_NAMES: Final = (62, 64)


class Failure(Enum):
    """What a failed probe says about the clients."""

    CERTAIN = auto()  # Every client would fail too.
    TRANSIENT = auto()  # It may go away on its own, or may not affect clients.
    DISTRUST = auto()  # It means only that this node and the API don't accept each other's certificates.


class ProbeFailed(Exception):
    """The message names the cause."""

    def __init__(self, reason: str, kind: Failure = Failure.CERTAIN) -> None:
        super().__init__(reason)
        self.kind = kind


async def probe(member: Member, cluster_id: str, tls: ssl.SSLContext | None, resolver: Resolver) -> None:
    """Checks that the member's client URL leads to its API. An empty `cluster_id` matches any cluster.

    Raises ProbeFailed.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            response = await _request(member.client_url, tls, resolver)
    except OSError as error:
        raise _explain(error, member) from error
    _check_response(response, member, cluster_id)


def _check_response(response: str, member: Member, cluster_id: str) -> None:
    """Raises ProbeFailed unless the result of `_request` came from this member's API port."""
    if not response:
        raise _closed(member)
    if not response.startswith("HTTP/"):
        raise ProbeFailed("that port does not speak HTTP. Is it the raft port, or does it need https://?")
    served_by = re.search(r"(?im)^raftkv-served-by: *(\S+)", response)
    if served_by is None:
        status = response.splitlines()[0][:80]
        raise ProbeFailed(f"a proxy or another program responded with {status!r}", Failure.TRANSIENT)
    if served_by[1] != member.name:
        raise ProbeFailed(f"it points to {served_by[1]}; each member needs its own URL")
    # This is in the second response, while the status line is that of the first.
    cluster = re.search(r'"name":"cluster","ok":true,"detail":"(\w*)"', response)
    if cluster is None:  # The temporary listener of `serve --check` has responded, which has no cluster.
        return
    if response.startswith("HTTP/1.1 404"):
        raise ProbeFailed("it points to the --ops-listen port, not to the --api port")
    if cluster_id and cluster[1] not in ("", cluster_id):
        raise ProbeFailed(f"it points to a node of another cluster, {cluster[1]}")


async def _request(url: str, tls: ssl.SSLContext | None, resolver: Resolver) -> str:
    """Returns the responses for two routes that need no token. Only the API port serves the first one."""
    parts = urlsplit(url)
    context: ssl.SSLContext | bool | None = None
    if parts.scheme == "https":
        context = True if tls is None else tls  # True is asyncio's default, which trusts the system's CAs.
    reader, writer = await connect(parts.hostname or "", port_of(url), context, resolver)
    try:
        rest = f" HTTP/1.1\r\nHost: {parts.netloc}\r\n"
        writer.write(f"HEAD /console/icon.svg{rest}\r\n".encode())
        writer.write(f"GET /livez?verbose=true{rest}Connection: close\r\n\r\n".encode())
        response = b""
        while len(response) < RESPONSE_BYTES_MAX and (chunk := await reader.read(RESPONSE_BYTES_MAX)):
            response += chunk
        return response.decode("latin-1")
    finally:
        writer.transport.abort()


async def connect(
    host: str, port: int, tls: ssl.SSLContext | bool | None, resolver: Resolver
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connects to the first of the host's addresses that accepts. Raises OSError."""
    addresses = await resolver.resolve(host)
    errors: list[OSError] = []
    for address in addresses:
        try:
            async with asyncio.timeout(TIMEOUT_S / len(addresses)):
                name = host if tls else None
                return await asyncio.open_connection(address["host"], port, ssl=tls, server_hostname=name)
        except OSError as error:
            errors.append(error)
    # A TLS error comes from an address that did accept, so it says more than the others.
    raise next((error for error in errors if isinstance(error, ssl.SSLError)), errors[-1])


def _explain(error: OSError, member: Member) -> ProbeFailed:
    """Translates a failure to connect into its likely cause and remedy."""
    match error:
        case ssl.SSLCertVerificationError():
            reason = f"its certificate was rejected: {error.verify_message.rstrip('.')}"
            if error.verify_code in _WRONG_NAMES:
                return ProbeFailed(f"{reason}. The certificate must list the host of the client URL")
            if error.verify_code in _WRONG_DATES:
                return ProbeFailed(f"{reason}. Renew the certificate, or correct the clock")
            return ProbeFailed(f"{reason}. Set --tls-ca to the CA that signed it", Failure.DISTRUST)
        case ssl.SSLError(reason="WRONG_VERSION_NUMBER" | "RECORD_LAYER_FAILURE"):
            return ProbeFailed("that port does not speak TLS. Set --tls-cert there, or use http://")
        case ssl.SSLError(reason=str(alert)) if "ALERT" in alert:
            return ProbeFailed(f"it rejected this node's certificate: {reason_of(error)}", Failure.DISTRUST)
        case socket.gaierror():
            return ProbeFailed(f"the host name does not resolve: {error.strerror}", Failure.TRANSIENT)
        case TimeoutError():
            return ProbeFailed("there was no response in time. Does a firewall block it?", Failure.TRANSIENT)
        case ConnectionResetError() | BrokenPipeError() | ssl.SSLError():
            return _closed(member)
    return ProbeFailed(f"{describe(error)}. Does --api of {member.name} listen there?", Failure.TRANSIENT)


def describe(error: OSError) -> str:
    """Returns the system's text for the error, which asyncio replaces with "Connect call failed"."""
    if error.errno is not None and error.errno > 0:
        return os.strerror(error.errno).lower()
    return error.strerror or str(error) or "no response in time"


def _closed(member: Member) -> ProbeFailed:
    if member.client_url.startswith("https://"):
        hint = "Is it the raft port, or does --tls-client-ca reject this node's own certificate?"
        return ProbeFailed(f"it closed the connection. {hint}", Failure.DISTRUST)
    hint = "If it uses TLS, the URL must begin with https://. Or is it the raft port?"
    return ProbeFailed(f"it closed the connection. {hint}", Failure.TRANSIENT)


class OwnUrl:
    """Tells the node whether its own client URL leads to it."""

    def __init__(self, raft: RaftNode, member: Member, credentials: Credentials | None) -> None:
        self._raft = raft
        self._member = member
        self._credentials = credentials
        self._resolver = Resolver()
        # The TLS context that failed with DISTRUST. Retrying with it would only fill the log.
        self._distrusted: ssl.SSLContext | None = None

    async def check(self) -> float:
        """Returns the seconds until the next check."""
        member, raft = self._member, self._raft
        tls = None if self._credentials is None else self._credentials.client
        if tls is not None and tls is self._distrusted:
            return RECHECK_S
        error = ""
        try:
            await probe(member, raft.status().cluster_id, tls, self._resolver)
        except ProbeFailed as failure:
            if failure.kind is Failure.DISTRUST:
                self._distrusted = tls
            elif failure.kind is Failure.CERTAIN:
                error = f"the client URL of {member.name}, {member.client_url}, does not work: {failure}"
        if error and error != raft.client_url_error:
            log.error('client_url_failing peer=%s reason="%s"', member.name, error)
        elif raft.client_url_error and not error:
            log.info("client_url_works peer=%s", member.name)
        raft.client_url_error = error
        return RECHECK_S
