"""Checks that the other members' client URLs work from this node.

Followers forward requests to the leader's client URL, so a wrong scheme, port, certificate or CA breaks them
while Raft itself is healthy. Each node therefore sends a real request to every connected member, with the TLS
settings that it forwards with. Checking all members finds the mistake before a failover exposes it.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from raftkv.model import Member
from raftkv.net.resolver import Resolver
from raftkv.net.tls.contexts import reason_of
from raftkv.system.clock import now_s

log = logging.getLogger("raftkv.node")

RECHECK_S: Final = 15.0
RETRY_S: Final = 1.0
TIMEOUT_S: Final = 5.0
FAILURES_MIN: Final = 3  # before reporting an error that a restart or overload can also cause
RESPONSE_BYTES_MAX: Final = 16 << 10

# From OpenSSL's x509_vfy.h: the certificate's dates, and its names.
_WRONG_DATES: Final = (9, 10)
_WRONG_NAMES: Final = (62, 64)

TlsContext = Callable[[], ssl.SSLContext | None]  # None: the system's CAs


class ProbeFailed(Exception):
    """The message names the cause. `transient` errors may go away without a change of configuration."""

    def __init__(self, reason: str, *, transient: bool = False) -> None:
        super().__init__(reason)
        self.transient = transient


async def probe(member: Member, cluster_id: str, tls: ssl.SSLContext | None, resolver: Resolver) -> None:
    """Checks that the member's client URL leads to its API. An empty `cluster_id` matches any cluster.

    Raises ProbeFailed.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            response = await _request(member.client_url, tls, resolver)
    except OSError as error:
        raise _explain(error, member) from error
    if not response:
        raise _closed(member)
    if not response.startswith("HTTP/"):
        raise ProbeFailed("that port does not speak HTTP. Is it the raft port, or does it need https://?")
    served_by = re.search(r"(?im)^raftkv-served-by: *(\S+)", response)
    if served_by is None:
        status = response.splitlines()[0][:80]
        raise ProbeFailed(f"a proxy or another program responded with {status!r}", transient=True)
    if served_by[1] != member.name:
        raise ProbeFailed(f"it leads to {served_by[1]}; each member needs a URL of its own")
    cluster = re.search(r'"name":"cluster","ok":true,"detail":"(\w*)"', response)
    if cluster is None:  # an earlier release, which may also lack the console at /
        return
    if response.startswith("HTTP/1.1 404"):
        raise ProbeFailed("it leads to the --ops-listen port, not to the --api port")
    if cluster_id and cluster[1] not in ("", cluster_id):
        raise ProbeFailed(f"it leads to a node of another cluster, {cluster[1]}")


async def _request(url: str, tls: ssl.SSLContext | None, resolver: Resolver) -> str:
    """Returns the responses for two routes that need no token. Only the API port serves the first one."""
    parts = urlsplit(url)
    host, secure = parts.hostname or "", parts.scheme == "https"
    reader, writer = await connect(
        host, parts.port or (443 if secure else 80), (tls or True) if secure else None, resolver
    )
    try:
        rest = f" HTTP/1.1\r\nHost: {parts.netloc}\r\n"
        writer.write(f"HEAD /{rest}\r\nGET /livez?verbose=true{rest}Connection: close\r\n\r\n".encode())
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
    raise next((error for error in errors if isinstance(error, ssl.SSLError)), errors[-1])


def _explain(error: OSError, member: Member) -> ProbeFailed:
    match error:
        case ssl.SSLCertVerificationError():
            advice = "Set --tls-ca to the CA that signed it, and put any intermediate CA into --tls-cert"
            if error.verify_code in _WRONG_NAMES:
                advice = "The certificate must list the host of the client URL"
            elif error.verify_code in _WRONG_DATES:
                advice = "Renew the certificate, or correct the clock"
            return ProbeFailed(f"its certificate was rejected: {error.verify_message.rstrip('.')}. {advice}")
        case ssl.SSLError(reason="WRONG_VERSION_NUMBER" | "RECORD_LAYER_FAILURE"):
            return ProbeFailed("that port does not speak TLS. Set --tls-cert there, or use http://")
        case ssl.SSLError(reason=str(reason)) if "ALERT" in reason:
            return ProbeFailed(
                f"it rejected this node's certificate: {reason_of(error)}. With --tls-client-ca, every "
                "member's --tls-cert must be signed by that CA and allow clientAuth"
            )
        case socket.gaierror():
            return ProbeFailed(f"the host name does not resolve: {error.strerror}", transient=True)
        case TimeoutError():
            return ProbeFailed("there was no response in time. Does a firewall block it?", transient=True)
        case ConnectionResetError() | BrokenPipeError() | ssl.SSLError():
            return _closed(member)
    return ProbeFailed(f"{describe(error)}. Does --api of {member.name} listen there?", transient=True)


def describe(error: OSError) -> str:
    """Returns the system's text for the error, which asyncio replaces with "Connect call failed"."""
    if error.errno is not None and error.errno > 0:
        return os.strerror(error.errno).lower()
    return error.strerror or str(error) or "no response in time"


def _closed(member: Member) -> ProbeFailed:
    if member.client_url.startswith("https://"):
        hint = "Is it the raft port, or does its --tls-client-ca reject this node's --tls-cert (clientAuth)?"
    else:
        hint = "If it uses TLS, the URL must begin with https://. Or is it the raft port?"
    return ProbeFailed(f"it closed the connection. {hint}", transient=True)


@dataclass(slots=True)
class _Target:
    due_s: float = 0.0
    task: asyncio.Task[None] | None = None
    has_worked: bool = False
    failures: int = 0  # consecutive
    last_error: str = ""
    confirmed: bool = False  # `last_error` is not transient


class ClientUrlMonitor:
    """Keeps the latest probe result for each member. Call `tick` several times a second."""

    def __init__(self, tls: TlsContext) -> None:
        self._tls = tls
        self._context = tls()
        self._resolver = Resolver()
        self._targets: dict[Member, _Target] = {}
        self._connected: set[Member] = set()

    def tick(self, connected: Iterable[Member], cluster_id: str) -> None:
        """Starts the probes that are due. Members that are down are skipped: that is reported elsewhere."""
        before, self._connected = self._connected, set()
        reloaded, self._context = self._tls() is not self._context, self._tls()
        for member in connected:
            if not member.client_url:  # added through etcd's API; the leader has yet to record its URL
                continue
            self._connected.add(member)
            target = self._targets.setdefault(member, _Target())
            if member not in before:
                target.failures, target.confirmed = 0, False
            if member not in before or reloaded:
                target.due_s = 0.0
            if target.task is None and now_s() >= target.due_s:
                target.task = asyncio.create_task(self._check(member, target, cluster_id))

    def errors(self) -> dict[str, str]:
        """Returns the error of each connected member whose client URL is known not to work, by name."""
        targets = ((member.name, self._targets[member]) for member in self._connected)
        return {name: target.last_error for name, target in targets if target.confirmed}

    def why_unusable(self, leader: Member) -> str:
        """Returns "" if the leader's client URL works. Unlike `errors`, it must have worked at least once."""
        target = self._targets.get(leader, _Target())
        if target.has_worked and not target.confirmed:
            return ""
        return target.last_error or f"the client URL of the leader {leader.name} has not been checked yet"

    async def close(self) -> None:
        tasks = [target.task for target in self._targets.values() if target.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _check(self, member: Member, target: _Target, cluster_id: str) -> None:
        try:
            await probe(member, cluster_id, self._context, self._resolver)
        except ProbeFailed as error:
            target.failures += 1
            target.last_error = (
                f"requests can't be forwarded to {member.name} at {member.client_url}: {error}"
            )
            if not target.confirmed and (not error.transient or target.failures >= FAILURES_MIN):
                target.confirmed = True
                log.error('client_url_failing peer=%s reason="%s"', member.name, target.last_error)
        else:
            if target.confirmed:
                log.info("client_url_works peer=%s", member.name)
            target.has_worked, target.confirmed, target.failures, target.last_error = True, False, 0, ""
        finally:
            target.task, target.due_s = None, now_s() + (RETRY_S if target.failures else RECHECK_S)
