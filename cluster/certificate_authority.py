"""A small certificate authority for `raftkv init`, `raftkv certs dev`, `raftkv up --tls` and the tests.

One CA signs all certificates. A node's certificate serves both of its ports, as a server and as a client:
clients verify its hosts, and other members verify its member name. A client certificate is valid only for
client authentication. Keys are ECDSA on P-256.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cluster.private_files import make_directory, replace_private, write_private
from raftkv.net.tls.contexts import read_pem
from raftkv.net.tls.members import PEER_SUFFIX

LOCAL_HOSTS = ("127.0.0.1", "::1", "localhost")
DAYS = 365
CA_DAYS = 10 * DAYS
RENEW_BEFORE = timedelta(days=30)
SKEW = timedelta(hours=1)  # certificates are backdated to allow for clock skew


@dataclass(frozen=True, slots=True)
class Pair:
    """A certificate and its key, both PEM."""

    certificate: bytes
    key: bytes

    def write(self, directory: Path, name: str) -> tuple[Path, Path]:
        """Writes NAME.pem and NAME.key. Raises FileExistsError."""
        paths = (directory / f"{name}.pem", directory / f"{name}.key")
        for path, content in zip(paths, (self.certificate, self.key), strict=True):
            write_private(path, content)
        return paths


class Authority:
    """Signs certificates. `generate` creates an authority, and `read` loads one from its files."""

    def __init__(self, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self._certificate = certificate
        self._key = key

    @classmethod
    def generate(cls, name: str = "raftkv development CA", *, days: float = CA_DAYS) -> Authority:
        return cls._self_signed(_common_name(name), ec.generate_private_key(ec.SECP256R1()), days)

    @classmethod
    def _self_signed(cls, subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: float) -> Authority:
        builder = (
            _builder(subject, subject, key.public_key(), days)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_usage(key_cert_sign=True, crl_sign=True), critical=True)
        )
        return cls(builder.sign(key, hashes.SHA256()), key)

    @classmethod
    def read(cls, certificate: Path, key: Path) -> Authority:
        """Raises OSError or ValueError."""
        loaded = serialization.load_pem_private_key(read_pem(key), password=None)
        if not isinstance(loaded, ec.EllipticCurvePrivateKey):
            raise ValueError(f"{key} is not an ECDSA key")
        return cls(x509.load_pem_x509_certificate(read_pem(certificate)), loaded)

    @property
    def pair(self) -> Pair:
        return Pair(_pem(self._certificate), _key_pem(self._key))

    @property
    def expires(self) -> datetime:
        return self._certificate.not_valid_after_utc

    def extended(self) -> Authority:
        """Returns this authority with a later expiry date. The name and the key stay the same, so both the
        old and the new CA certificate verify everything that was signed with either."""
        return self._self_signed(self._certificate.subject, self._key, CA_DAYS)

    def node(self, name: str, hosts: Sequence[str] = LOCAL_HOSTS, *, days: float = DAYS) -> Pair:
        """Issues a member's certificate. It has the member's name for its peers, and `hosts` for clients."""
        names = list(dict.fromkeys((f"{name}{PEER_SUFFIX}", name, *hosts)))
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self.sign(name, names, uses, days=days)

    def client(self, name: str = "client", *, days: float = DAYS) -> Pair:
        return self.sign(name, (), [ExtendedKeyUsageOID.CLIENT_AUTH], days=days)

    def sign(
        self, name: str, hosts: Iterable[str], uses: list[x509.ObjectIdentifier], *, days: float
    ) -> Pair:
        """`hosts` are DNS names and IP addresses. Negative `days` produce an expired certificate."""
        key = ec.generate_private_key(ec.SECP256R1())
        alternatives = [_alternative_name(host) for host in hosts]
        builder = (
            _builder(_common_name(name), self._certificate.subject, key.public_key(), days)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(digital_signature=True), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False
            )
        )
        if alternatives:
            builder = builder.add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        return Pair(_pem(builder.sign(self._key, hashes.SHA256())), _key_pem(key))


def make_all(
    directory: Path, members: Sequence[tuple[str, Sequence[str]]], *, days: float = DAYS
) -> list[Path]:
    """Writes a CA, and a key pair for each member and for a client. Creates the directory if it is missing,
    and reuses an existing CA. Returns the paths written.

    `members` pairs each name with its hosts. A member without any gets LOCAL_HOSTS.

    Raises FileExistsError before anything is written if a member's files exist.
    """
    for name, _ in members:
        for path in (directory / f"{name}.pem", directory / f"{name}.key"):
            if path.exists():
                raise FileExistsError(path)
    make_directory(directory)
    written: list[Path] = []
    ca = directory / "ca.pem", directory / "ca.key"
    if any(path.exists() for path in ca):  # Half of a CA is an error, and must not be overwritten.
        authority = Authority.read(*ca)
    else:
        authority = Authority.generate()
        written += authority.pair.write(directory, "ca")
    for name, hosts in members:
        written += authority.node(name, hosts or LOCAL_HOSTS, days=days).write(directory, name)
    if not (directory / "client.pem").exists() and not (directory / "client.key").exists():
        written += authority.client(days=days).write(directory, "client")
    return written


def renew(directory: Path) -> list[str]:
    """Renews the local node and client certificates from `make_all` that expire within RENEW_BEFORE. Does
    nothing without the CA's key. Returns the names of the renewed certificates."""
    if not (directory / "ca.key").exists():
        return []
    authority = Authority.read(directory / "ca.pem", directory / "ca.key")
    renewed = []
    for path in sorted(directory.glob("*.pem")):
        expires = x509.load_pem_x509_certificate(read_pem(path)).not_valid_after_utc
        if path.stem == "ca" or expires > datetime.now(UTC) + RENEW_BEFORE:
            continue
        pair = authority.client() if path.stem == "client" else authority.node(path.stem)
        # Write the certificate last, so that an interrupted renewal is repeated next time.
        for target, content in ((path.with_suffix(".key"), pair.key), (path, pair.certificate)):
            replace_private(target, content)
        renewed.append(path.stem)
    return renewed


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: float
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    expires = now + timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, expires) - SKEW)
        .not_valid_after(expires)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _usage(
    *, digital_signature: bool = False, key_cert_sign: bool = False, crl_sign: bool = False
) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=digital_signature,
        key_cert_sign=key_cert_sign,
        crl_sign=crl_sign,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
