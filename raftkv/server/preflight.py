"""`raftkv serve --check`: finds the mistakes that would stop a node, or leave it running but unusable.

Whether an advertised address leads to a node depends on DNS, NAT and proxies, so it can't be judged from the
settings. The check listens on the node's ports for a moment, with its real certificates, and connects to its
advertised addresses the way members and clients will. No peer dials the member of a single-node cluster, so
its check only reads files and can run on any machine.
"""

from __future__ import annotations

import asyncio
import errno
import os
import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime

from raftkv.backup.buckets.urls import open_bucket
from raftkv.backup.layout.store import BackupStore
from raftkv.config.load import Config, wildcard_warnings
from raftkv.errors import ConfigError, RaftkvError
from raftkv.model import Member
from raftkv.net.addresses import Address, both_families, parse_address
from raftkv.net.resolver import Resolver
from raftkv.net.servers import stop_listening
from raftkv.net.tls.credentials import Security
from raftkv.node.copies import reject_address_of_original
from raftkv.node.data_directory import check_protections
from raftkv.node.peers.identity import reject_foreign_directory
from raftkv.node.protections import KEY_ADVICE, ProtectionSettings
from raftkv.node.store_jobs import asks_for_key
from raftkv.restore.later_writes import location_of
from raftkv.server.client_url import TIMEOUT_S, Failure, ProbeFailed, connect, describe, probe
from raftkv.server.wiring import disk_keys, issuers_of, security_of, store_environment

READ_BYTES = 64 << 10  # more than any message of the check
_ANY_CLUSTER = ""  # as the `cluster_id` of `probe`

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@dataclass(slots=True)
class Findings:
    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def check(config: Config, *, storage: bool = False) -> Findings:
    """Changes no file. With `storage`, it tries the data directory of a single member too.

    Raises ConfigError for a certificate, a key or a data directory that can't be used.
    """
    security = security_of(config)
    with suppress(OSError):  # `_data_directory_errors` reports that
        reject_foreign_directory(config.data_dir)
    reject_address_of_original(config.data_dir, config.member, (config.api, config.raft, *config.extra_api))
    # Dialing a wildcard address would succeed from this machine. A single member may never be dialed at all.
    wildcards = wildcard_warnings(config.members) if len(config.members) > 1 else []
    findings = Findings(
        errors=[*_certificate_errors(security), *wildcards],
        warnings=[warning for warning in config.warnings if warning not in wildcards],
    )
    try:
        _check_protections(config)
    except ConfigError as error:
        findings.errors.append(str(error))
    except (RaftkvError, OSError) as error:  # A running node may have replaced a file meanwhile.
        findings.warnings.append(f"could not compare the settings with {config.data_dir}: {error}")
    if storage or tries_this_machine(config):
        findings.errors += _data_directory_errors(config)
    if tries_this_machine(config):
        asyncio.run(_AddressCheck(config, security, findings).run())
        if (issuers := issuers_of(config)) is not None:
            asyncio.run(issuers.refresh())
            findings.errors += issuers.errors()
    return findings


def tries_this_machine(config: Config) -> bool:
    """Whether the check tries this machine's ports, directories and stores. It doesn't for a single member,
    because that is how the Helm chart checks its settings, in a job without the nodes' volumes."""
    return len(config.members) > 1


def _check_protections(config: Config) -> None:
    """Raises ConfigError if the node would not start because the settings omit a protection of its data."""
    settings = ProtectionSettings(
        bool(config.snapshots), bool(config.mirror), disk_keys(config), config.declined
    )
    store = check_protections(config.data_dir, config.name, settings)
    # Older data doesn't record that its store is encrypted. The store in the settings is tested anyway.
    if store is not None and settings.omits_key and store.url != location_of(config.snapshots or ""):
        try:
            with closing(open_bucket(store.url, store_environment(config))) as bucket:
                BackupStore(bucket).id()
        except RaftkvError as error:
            if asks_for_key(error):
                raise ConfigError(KEY_ADVICE) from None


def _certificate_errors(security: Security) -> Iterator[str]:
    """Skips CA files: they may rightly keep an expired CA beside its successor."""
    now = datetime.now(UTC)
    own = {certificate.file: certificate for port in security.ports for certificate in port.own}
    for file, certificate in own.items():
        if now > certificate.not_after:
            yield f"the certificate {file} expired at {certificate.not_after}"
        elif now < certificate.not_before:
            yield f"the certificate {file} is not valid before {certificate.not_before}; is the clock right?"


def _data_directory_errors(config: Config) -> Iterator[str]:
    path = config.data_dir.absolute()
    existing = next(directory for directory in (path, *path.parents) if os.path.exists(directory))
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        yield f"--data-dir {config.data_dir}: {existing} is not a directory that this user can write to"


def _abort(writer: asyncio.StreamWriter) -> None:
    """A closing TLS connection waits for its client, which may take longer than the check's loop runs."""
    with suppress(AttributeError):  # A TLS transport that was closed after its loss has nothing to abort.
        writer.transport.abort()


def _in_use(flag: str, address: Address) -> ProbeFailed:
    host, port = address
    return ProbeFailed(f"{flag} {host}:{port}: another process is listening there")


class _AddressCheck:
    """Stands in for the node on its ports, and dials its advertised addresses. The API's stand-in identifies
    itself by the node's name, and the Raft port's by echoing a marker that is unique to this process."""

    def __init__(self, config: Config, security: Security, findings: Findings) -> None:
        self._config = config
        self._credentials = security.api  # the API port's certificates; None without TLS
        self._findings = findings
        self._resolver = Resolver(wait_seconds_max=TIMEOUT_S)
        self._marker = f"raftkv check of {config.name} by process {os.getpid()}\n".encode()
        self._stack = AsyncExitStack()

    async def run(self) -> None:
        async with self._stack:
            try:
                is_listening = await self._listen_on_all_ports()
            except ProbeFailed as error:
                self._findings.errors.append(str(error))
                return
            # A running node responds at its client URL too, but would not echo the marker.
            checks = [self._check_raft_address()] if is_listening else []
            if self._config.route == "forward":
                checks.append(self._check_client_url(self._config.member))
            await asyncio.gather(*checks)

    async def _listen_on_all_ports(self) -> bool:
        """Returns False if both the API port and the Raft port are in use, because the node itself is then
        probably running. Raises ProbeFailed for any other port that can't be opened."""
        config = self._config
        tls = None if self._credentials is None else self._credentials.server
        api_is_free = await self._listen("--api", config.api, self._serve_api, tls)
        if api_is_free:
            for address in config.extra_api:
                if not await self._listen("--extra-api", address, self._serve_api, tls):
                    raise _in_use("--extra-api", address)
        raft_is_free = await self._listen("--raft", config.raft, self._serve_raft, tls=None)
        if api_is_free and not raft_is_free:
            raise _in_use("--raft", config.raft)
        if raft_is_free and not api_is_free:
            raise _in_use("--api", config.api)
        return api_is_free

    async def _listen(self, flag: str, address: Address, serve: Handler, tls: ssl.SSLContext | None) -> bool:
        """Returns False if the port is in use. Raises ProbeFailed."""

        async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._stack.callback(_abort, writer)
            try:
                with suppress(OSError, EOFError, asyncio.LimitOverrunError, asyncio.CancelledError):
                    await serve(reader, writer)
            finally:
                writer.close()

        host, port = address
        try:
            server = await asyncio.start_server(handle, both_families(host), port, ssl=tls)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return False
            raise ProbeFailed(f"{flag} {host}:{port}: can't listen there: {describe(error)}") from error
        self._stack.callback(stop_listening, server)
        return True

    async def _serve_api(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Responds with 503, because a real client may arrive at this moment too."""
        head = f"HTTP/1.1 503 Checking\r\nRaftkv-Served-By: {self._config.name}\r\nContent-Length: 0\r\n\r\n"
        request = await reader.read(READ_BYTES)
        is_http = request[:1].isalpha()  # as opposed to a TLS handshake on a plain port
        writer.write(head.encode() if is_http else b"HTTP/1.1 400 Bad Request\r\n\r\n")

    async def _serve_raft(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.read(READ_BYTES) == self._marker:
            writer.write(self._marker)

    async def _check_raft_address(self) -> None:
        advertised = self._config.member.peer
        reason = "something else responded"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = await connect(*parse_address(advertised), tls=None, resolver=self._resolver)
                self._stack.callback(writer.close)
                writer.write(self._marker)
                if await reader.read(READ_BYTES) == self._marker:
                    return
        except OSError as error:
            reason = describe(error)
        host, port = self._config.raft
        self._findings.errors.append(
            f"the other members dial {self._config.name} at {advertised}, which does not reach --raft "
            f"{host}:{port}: {reason}"
        )

    async def _check_client_url(self, member: Member) -> None:
        tls = None if self._credentials is None else self._credentials.client
        try:
            await probe(member, _ANY_CLUSTER, tls, self._resolver)
        except ProbeFailed as error:
            message = f"the client URL of {member.name}, {member.client_url}, does not work: {error}"
            if error.kind is Failure.DISTRUST:
                self._findings.warnings.append(
                    f"{message} (Members do not use this URL. Check that it works for clients.)"
                )
            else:
                rejection = "" if self._credentials is None else self._credentials.expected_rejection
                self._findings.errors.append(f"{message} {rejection}".strip())
