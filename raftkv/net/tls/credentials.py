"""Certificates for clients and members, reloaded when their files change.

- Every connection uses TLS 1.2 or newer. Members verify each other's certificates.
- A reload never changes a context in use. If all files are valid, it creates new contexts for new
  connections. Otherwise the old ones stay.
- A context that verifies clients issues no session tickets, because a resumed session is not verified again.
  TLS 1.2 can resume without a ticket, and Python can't forbid that. So members speak TLS 1.3 with each other,
  and the API checks the certificate's expiry itself.

A `Watcher` reads the files (`system/watched_files.py`).
"""

from __future__ import annotations

import contextlib
import logging
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Literal

from raftkv.errors import ConfigError
from raftkv.net.tls.contexts import client_context, harden, load_ca, load_pair, read_pem, reason_of
from raftkv.net.tls.members import PEER_SUFFIX, names_host, names_member
from raftkv.system.watched_files import Changes, Keys

log = logging.getLogger("raftkv.tls")

# An expiry warning is logged this far ahead, at startup and once a day. Short-lived certificates are usually
# renewed after half or two thirds of their lifetime, so for them the warning waits until a quarter is left.
EXPIRES_SOON_SECONDS = 14 * 86_400.0
EXPIRES_SOON_SHARE = 0.25
WARNING_INTERVAL_SECONDS = 86_400.0
# OpenSSL's x509_vfy.h: the certificate is not yet valid, or has expired.
X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED = 9, 10
X509_V_ERR_INVALID_PURPOSE = 26

Use = Literal["api", "peer"]


@dataclass(frozen=True, slots=True)
class Certificate:
    """A summary of a PEM file: the first certificate of a chain, or the CA that expires first."""

    use: str
    file: str
    names: tuple[str, ...]
    not_before: datetime
    not_after: datetime

    def seconds_left(self, now: datetime | None = None) -> float:
        """The result is negative once the certificate has expired."""
        return (self.not_after - (now or datetime.now(UTC))).total_seconds()

    def expires_soon(self) -> bool:
        """Returns whether the certificate expires soon or has expired."""
        lifetime_s = (self.not_after - self.not_before).total_seconds()
        return self.seconds_left() < min(EXPIRES_SOON_SECONDS, EXPIRES_SOON_SHARE * lifetime_s)


@dataclass(frozen=True, slots=True)
class Loaded:
    """The result of loading the files once. `client` is for outgoing connections. `refused` says why other
    nodes would probably reject the certificate, or is empty. `by_host` means that a member's certificate
    has its host, and not its name (`members.py`)."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    certificates: tuple[Certificate, ...]
    refused: str = ""
    by_host: bool = False

    @property
    def own(self) -> list[Certificate]:
        """The node's certificates, without those of CAs."""
        return [certificate for certificate in self.certificates if not certificate.use.endswith("_ca")]


# --- contexts ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ApiFiles:
    """The files of the API port. With `client_ca`, clients must present a certificate from that CA. `ca`
    verifies the nodes that this one calls, and defaults to `peer_ca` plus the system's CAs. `host` is the
    name under which they call this node."""

    cert: Path
    key: Path
    client_ca: Path | None = None
    ca: Path | None = None
    host: str | None = None
    peer_ca: Path | None = None

    @property
    def paths(self) -> tuple[Path, ...]:
        paths = (self.cert, self.key, self.client_ca, self.ca or self.peer_ca)
        return tuple(path for path in paths if path is not None)

    def load(self) -> Loaded:
        """Raises ConfigError."""
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        harden(server)
        server.set_alpn_protocols(["h2", "http/1.1"])
        load_pair(server, "--tls-cert", self.cert, "--tls-key", self.key)
        certificates = [_certificates("api", "--tls-cert", self.cert)[0]]
        client = client_context(self.ca)
        refused = ""
        if self.ca is not None:
            self._check_chain(self.ca)
            refused = _refusal(partial(self._check_chain, self.ca, self.host))
        elif self.peer_ca is not None:
            load_ca(client, "--peer-tls-ca", self.peer_ca)
        if self.client_ca is not None:
            _require_certificates(server)
            load_ca(server, "--tls-client-ca", self.client_ca)
            certificates.append(
                _first_to_expire(_certificates("client_ca", "--tls-client-ca", self.client_ca))
            )
            load_pair(client, "--tls-cert", self.cert, "--tls-key", self.key)
        return Loaded(server, client, tuple(certificates), refused)

    def _check_chain(self, ca: Path, host: str | None = None) -> None:
        """Checks the certificate, and its names if there is a `host`, against this node's `ca`: the other
        nodes probably have the same one."""
        server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = host is not None
        load_pair(server, "--tls-cert", self.cert, "--tls-key", self.key)
        load_ca(client, "--tls-ca", ca)
        _check_handshake(server, client, f"--tls-cert {self.cert}", f"a node with --tls-ca {ca}", host)


@dataclass(frozen=True, slots=True)
class PeerFiles:
    """The files of the raft port: this member's certificate, and the CA of all members' certificates.
    `host` is where the other members reach it. `client_pair` is a second certificate and its key, with which
    this member connects to the others."""

    name: str
    cert: Path
    key: Path
    ca: Path
    host: str = ""
    client_pair: tuple[Path, Path] | None = None

    @property
    def paths(self) -> tuple[Path, ...]:
        return (self.cert, self.key, self.ca, *(self.client_pair or ()))

    def load(self) -> Loaded:
        """Raises ConfigError."""
        server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False  # the member's name must match, not its address
        for context in (server, client):
            harden(context)
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            if context is client and self.client_pair is not None:
                cert, key = self.client_pair
                load_pair(context, "--peer-tls-client-cert", cert, "--peer-tls-client-key", key)
            else:
                load_pair(context, "--peer-tls-cert", self.cert, "--peer-tls-key", self.key)
            load_ca(context, "--peer-tls-ca", self.ca)
        _require_certificates(server)
        own = _certificates("peer", "--peer-tls-cert", self.cert)[0]
        by_host = not names_member(own.names, self.name)
        if by_host and not names_host(own.names, self.host):
            raise ConfigError(
                f"--peer-tls-cert {self.cert}: the certificate names {', '.join(own.names) or 'nobody'}; the "
                f"certificate of {self.name} has {self.name}{PEER_SUFFIX} or {self.name} as a DNS name. A "
                f"certificate from etcd may have the host of its Raft address instead, {self.host}"
            )
        subject = f"--peer-tls-cert {self.cert}"
        dialing = []
        if self.client_pair is not None:
            client_cert, _ = self.client_pair
            subject += f" or --peer-tls-client-cert {client_cert}"
            dialing = [self._client_certificate(client_cert, by_host=by_host)]
        _check_handshake(server, client, subject, f"a peer with --peer-tls-ca {self.ca}")
        ca = _first_to_expire(_certificates("peer_ca", "--peer-tls-ca", self.ca))
        return Loaded(server, client, (own, *dialing, ca), by_host=by_host)

    def _client_certificate(self, path: Path, *, by_host: bool) -> Certificate:
        own = _certificates("peer_client", "--peer-tls-client-cert", path)[0]
        if not (names_member(own.names, self.name) or (by_host and names_host(own.names, self.host))):
            raise ConfigError(
                f"--peer-tls-client-cert {path}: the certificate names {', '.join(own.names) or 'nobody'}; "
                f"like --peer-tls-cert, it must name {self.host if by_host else self.name}"
            )
        return own


def _require_certificates(server: ssl.SSLContext) -> None:
    server.verify_mode = ssl.CERT_REQUIRED
    server.options |= ssl.OP_NO_TICKET
    server.num_tickets = 0


def _certificates(use: str, flag: str, path: Path) -> list[Certificate]:
    # Imported here, because it takes half a second and 20 MB that a node without TLS saves.
    from cryptography import x509

    try:
        loaded = x509.load_pem_x509_certificates(read_pem(path))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{flag} {path}: no certificate in PEM: {error}") from error
    certificates = []
    for certificate in loaded:
        try:
            alternatives = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            names = [str(name) for name in alternatives.get_values_for_type(x509.DNSName)]
            names += [str(name) for name in alternatives.get_values_for_type(x509.IPAddress)]
        except x509.ExtensionNotFound:
            names = []
        times = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        certificates.append(Certificate(use, str(path), tuple(names), *times))
    return certificates


def _first_to_expire(certificates: Sequence[Certificate]) -> Certificate:
    return min(certificates, key=lambda certificate: certificate.not_after)


def _refusal(check: Callable[[], None]) -> str:
    """Returns why other nodes would reject the certificate, or "". There may be none, so it is no error."""
    try:
        check()
    except ConfigError as error:
        return str(error)
    return ""


def _check_handshake(
    server: ssl.SSLContext, client: ssl.SSLContext, subject: str, peer: str, host: str | None = None
) -> None:
    """Checks that the two contexts accept each other's certificates. Validity periods are left to `poll` and
    `warn_if_due`, since a wrong clock must not keep a node from starting."""
    server_in, server_out = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_in, client_out = ssl.MemoryBIO(), ssl.MemoryBIO()
    called = server.wrap_bio(server_in, server_out, server_side=True)
    calling = client.wrap_bio(client_in, client_out, server_hostname=host)
    try:
        for _ in range(4):  # flights; TLS 1.3 has three
            for end in (calling, called):
                with contextlib.suppress(ssl.SSLWantReadError):
                    end.do_handshake()
                server_in.write(client_out.read())
                client_in.write(server_out.read())
    except ssl.SSLCertVerificationError as error:
        if error.verify_code == X509_V_ERR_INVALID_PURPOSE:
            usage = "clientAuth" if end is called else "serverAuth"
            raise ConfigError(
                f"{subject} would be refused by {peer}: {error.verify_message}. Members connect to each "
                f"other with it, so its extended key usage must include {usage}; have it issued with both "
                "serverAuth and clientAuth"
            ) from error
        if error.verify_code not in (X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED):
            raise ConfigError(f"{subject} would be refused by {peer}: {error.verify_message}") from error
    except ssl.SSLError as error:
        raise ConfigError(f"{subject}: nobody could use it: {reason_of(error)}") from error


# --- reload ------------------------------------------------------------------------------------------------


class Credentials:
    """The contexts of one port, from the last valid state of its files."""

    def __init__(self, use: Use, files: ApiFiles | PeerFiles) -> None:
        """Reads the files. Raises ConfigError."""
        self.use = use
        self.problem = ""  # why the current files were rejected; the older contexts stay in use
        self.reloads = 0
        self.failures = 0
        self.refused = 0  # handshakes on this port that failed
        self.files = files
        self._changes = Changes(files.paths)
        self._loaded = files.load()
        # This lasts until a restart, so that all members can change to certificates with names one by one.
        self.accepts_hosts = self._loaded.by_host
        self._usable_from: datetime | None = None  # when a not-yet-valid certificate becomes valid
        self._warned_at = float("-inf")
        if self._loaded.refused:
            log.warning('certificate_refused use=%s reason="%s"', use, self._loaded.refused)

    @property
    def server(self) -> ssl.SSLContext:
        return self._loaded.server

    @property
    def client(self) -> ssl.SSLContext:
        return self._loaded.client

    @property
    def certificates(self) -> tuple[Certificate, ...]:
        return self._loaded.certificates

    @property
    def own(self) -> list[Certificate]:
        return self._loaded.own

    def expired_files(self) -> list[str]:
        """Returns this port's own certificates that have expired. A file of CAs does not count, because it
        may hold an expired CA beside the one in use."""
        return [own.file for own in self._loaded.own if own.seconds_left() <= 0]

    @property
    def expected_rejection(self) -> str:
        """Why other nodes would reject this certificate, or "" if they would accept it."""
        return self._loaded.refused

    def poll(self, *, at_once: bool = False) -> Loaded | ConfigError | None:
        """Reloads the files if they have changed, and otherwise returns None. A certificate that is not yet
        valid is retried once it is, since the CA's clock may be ahead."""
        begins = self._usable_from is not None and datetime.now(UTC) >= self._usable_from
        if not self._changes.due(at_once=at_once or begins):
            return None
        self._usable_from = None
        try:
            loaded = self.files.load()
        except ConfigError as error:
            return error
        # A flaw rejects the new files only if those in use don't have it too.
        if loaded.refused and not self._loaded.refused:
            return ConfigError(loaded.refused)
        now = datetime.now(UTC)
        if loaded.by_host and not self.accepts_hosts:
            return ConfigError(
                f"{loaded.own[0].file}: unlike the old certificate, it lacks the member's name"
            )
        for new, old in zip(loaded.own, self._loaded.own, strict=True):
            if new.not_before > now >= old.not_before:
                self._usable_from = new.not_before
                begins_at = time_text(new.not_before)
                return ConfigError(f"{new.file}: the certificate is not valid before {begins_at}")
            if new.seconds_left(now) <= 0 < old.seconds_left(now):
                return ConfigError(f"{new.file}: the certificate expired at {time_text(new.not_after)}")
        return loaded

    def take(self, outcome: Loaded | ConfigError) -> None:
        """Applies the result of `poll`."""
        if isinstance(outcome, ConfigError):
            self.failures += 1
            self.problem = str(outcome)
            log.error('tls_reload_failed use=%s reason="%s" kept=the_old_ones', self.use, outcome)
            return
        self.reloads += 1
        self.problem = ""
        self._loaded = outcome
        self._warned_at = float("-inf")
        log.info("tls_reloaded use=%s not_after=%s", self.use, time_text(outcome.certificates[0].not_after))

    def warn_if_due(self, now_s: float) -> None:
        """Logs once a day which certificates have expired or soon will."""
        if now_s - self._warned_at < WARNING_INTERVAL_SECONDS:
            return
        self._warned_at = now_s
        for certificate in self.certificates:
            remaining_s = certificate.seconds_left()
            fields = certificate.use, certificate.file, time_text(certificate.not_after)
            if remaining_s <= 0:
                log.error("certificate_expired use=%s file=%s not_after=%s", *fields)
            elif certificate.expires_soon():
                event = "certificate_expires use=%s file=%s not_after=%s days_left=%.1f"
                log.warning(event, *fields, remaining_s / 86_400)


def time_text(when: datetime) -> str:
    return when.strftime("%Y-%m-%dT%H:%M:%SZ")


# --- for the log, the status and the metrics ---------------------------------------------------------------


@dataclass(slots=True)
class Security:
    """Which parts of security are on: for the log, `/v1/status` and the metrics."""

    api: Credentials | None = None
    peer: Credentials | None = None
    auth: str = "off"
    keys: tuple[Keys, ...] = ()  # loaded from watched files
    issuer_errors: Callable[[], Sequence[str]] = tuple  # why the keys of OIDC providers can't be fetched

    @property
    def off(self) -> list[str]:
        """The parts that are off, by their names in `/v1/status`."""
        states = {"tls": self.api is not None, "peer_tls": self.peer is not None, "auth": self.auth != "off"}
        return [name for name, on in states.items() if not on]

    @property
    def ports(self) -> list[Credentials]:
        return [credentials for credentials in (self.api, self.peer) if credentials is not None]

    @property
    def watched(self) -> list[Credentials | Keys]:
        """Everything whose files are read again when they change."""
        return [*self.ports, *self.keys]

    @property
    def problems(self) -> list[str]:
        """Why changed files were not loaded."""
        return [watched.problem for watched in self.watched if watched.problem]
