"""Loads a port's certificate files into TLS contexts, and rejects files that could not work.

A wrong certificate would otherwise show only as failed handshakes on other machines. So where the node knows
the CA that others will use, it runs a handshake with itself in memory first.

A context that verifies clients issues no session tickets, because a resumed session is not verified again.
TLS 1.2 can resume without a ticket, and Python can't forbid that. So members speak TLS 1.3 with each other,
and the API checks the certificate's expiry itself.
"""

from __future__ import annotations

import contextlib
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from raftkv.errors import ConfigError
from raftkv.net.tls.contexts import client_context, harden, load_ca, load_pair, read_pem, reason_of
from raftkv.net.tls.members import PEER_SUFFIX, names_host, names_member
from raftkv.net.tls.slices import FlushingSSLObject

# An expiry warning is logged this far ahead, at startup and once a day. Short-lived certificates are usually
# renewed after half or two thirds of their lifetime, so for them the warning waits until a quarter is left.
EXPIRES_SOON_SECONDS = 14 * 86_400.0
EXPIRES_SOON_SHARE = 0.25
# OpenSSL's x509_vfy.h: the certificate is not yet valid, or has expired.
X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED = 9, 10
X509_V_ERR_INVALID_PURPOSE = 26
_HANDSHAKE_ROUNDS_MAX = 4  # TLS 1.3 needs three.


@dataclass(frozen=True, slots=True)
class Certificate:
    """A summary of a PEM file: the first certificate of a chain, or the CA that expires first."""

    use: str  # such as "api" or "peer"; that of a CA ends in "_ca"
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
    """The result of loading the files once."""

    server: ssl.SSLContext
    client: ssl.SSLContext  # for outgoing connections
    certificates: tuple[Certificate, ...]  # the port's own one comes first
    expected_rejection: str = ""  # why other nodes would probably reject it, if they would
    by_host: bool = False  # Whether the certificate identifies the member by its host instead of its name.

    @property
    def own(self) -> list[Certificate]:
        """The node's certificates, without those of CAs."""
        return [certificate for certificate in self.certificates if not certificate.use.endswith("_ca")]


@dataclass(frozen=True, slots=True)
class ApiFiles:
    """The files of the API port. With `client_ca`, clients must present a certificate from that CA. `ca`
    verifies the nodes that this one calls, and defaults to `peer_ca` plus the system's CAs. `host` is the
    host name that other nodes use to call this one."""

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
        server.sslobject_class = FlushingSSLObject
        server.set_alpn_protocols(["h2", "http/1.1"])
        load_pair(server, "--tls-cert", self.cert, "--tls-key", self.key)
        certificates = [_leaf("api", "--tls-cert", self.cert)]
        client = client_context(self.ca)
        expected_rejection = ""
        if self.ca is not None:
            self._check_chain(self.ca)
            try:
                self._check_chain(self.ca, self.host)
            except ConfigError as error:  # A wrong name is not fatal, since there may be no other node.
                expected_rejection = str(error)
        elif self.peer_ca is not None:
            load_ca(client, "--peer-tls-ca", self.peer_ca)
        if self.client_ca is not None:
            _require_certificates(server)
            load_ca(server, "--tls-client-ca", self.client_ca)
            certificates.append(_first_to_expire("client_ca", "--tls-client-ca", self.client_ca))
            load_pair(client, "--tls-cert", self.cert, "--tls-key", self.key)
        return Loaded(server, client, tuple(certificates), expected_rejection)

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
        server, client = self._contexts()
        own = _leaf("peer", "--peer-tls-cert", self.cert)
        by_host = not names_member(own.names, self.name)
        if by_host and not names_host(own.names, self.host):
            raise ConfigError(
                f"--peer-tls-cert {self.cert}: the certificate is issued to "
                f"{', '.join(own.names) or 'nobody'}; the certificate of {self.name} must have "
                f"{self.name}{PEER_SUFFIX} or {self.name} as a DNS name. A certificate from etcd may have "
                f"the host of its Raft address instead, {self.host}"
            )
        subject = f"--peer-tls-cert {self.cert}"
        dialing = []
        if self.client_pair is not None:
            client_cert, _ = self.client_pair
            subject += f" or --peer-tls-client-cert {client_cert}"
            dialing = [self._client_certificate(client_cert, by_host=by_host)]
        _check_handshake(server, client, subject, f"a peer with --peer-tls-ca {self.ca}")
        ca = _first_to_expire("peer_ca", "--peer-tls-ca", self.ca)
        return Loaded(server, client, (own, *dialing, ca), by_host=by_host)

    def _contexts(self) -> tuple[ssl.SSLContext, ssl.SSLContext]:
        """Returns the contexts for accepting and for dialing. Each verifies the other member."""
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
        return server, client

    def _client_certificate(self, path: Path, *, by_host: bool) -> Certificate:
        own = _leaf("peer_client", "--peer-tls-client-cert", path)
        if not (names_member(own.names, self.name) or (by_host and names_host(own.names, self.host))):
            raise ConfigError(
                f"--peer-tls-client-cert {path}: the certificate is issued to "
                f"{', '.join(own.names) or 'nobody'}; like --peer-tls-cert, it must be issued to "
                f"{self.host if by_host else self.name}"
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


def _leaf(use: str, flag: str, path: Path) -> Certificate:
    """Returns the node's own certificate, with which a chain begins."""
    return _certificates(use, flag, path)[0]


def _first_to_expire(use: str, flag: str, path: Path) -> Certificate:
    return min(_certificates(use, flag, path), key=lambda certificate: certificate.not_after)


def _check_handshake(
    server: ssl.SSLContext, client: ssl.SSLContext, subject: str, peer: str, host: str | None = None
) -> None:
    """Checks that the two contexts accept each other's certificates. Validity periods are left to
    `Credentials`, since a wrong clock must not keep a node from starting."""
    server_in, server_out = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_in, client_out = ssl.MemoryBIO(), ssl.MemoryBIO()
    called = server.wrap_bio(server_in, server_out, server_side=True)
    calling = client.wrap_bio(client_in, client_out, server_hostname=host)
    try:
        for _ in range(_HANDSHAKE_ROUNDS_MAX):
            for end in (calling, called):
                with contextlib.suppress(ssl.SSLWantReadError):
                    end.do_handshake()
                server_in.write(client_out.read())
                client_in.write(server_out.read())
    except ssl.SSLCertVerificationError as error:
        if error.verify_code == X509_V_ERR_INVALID_PURPOSE:
            # `end` is the one that has rejected the other's certificate.
            usage = "clientAuth" if end is called else "serverAuth"
            raise ConfigError(
                f"{subject} would be refused by {peer}: {error.verify_message}. Members connect to each "
                f"other with it, so its extended key usage must include {usage}; have it issued with both "
                "serverAuth and clientAuth"
            ) from error
        if error.verify_code not in (X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED):
            raise ConfigError(f"{subject} would be refused by {peer}: {error.verify_message}") from error
    except ssl.SSLError as error:
        raise ConfigError(f"{subject} fails a TLS handshake: {reason_of(error)}") from error
