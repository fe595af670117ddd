"""Certificates for the TLS tests: one CA, and valid and invalid certificates of every kind."""

from __future__ import annotations

import ssl
import warnings
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cluster.certificate_authority import LOCAL_HOSTS, Authority, Pair
from cluster.private_files import replace_private, write_private
from raftkv.net.tls.credentials import Credentials
from raftkv.net.tls.files import ApiFiles, PeerFiles
from raftkv.net.tls.members import PEER_SUFFIX
from tests.support.local_cluster import LocalCluster


class Certificates:
    """Certificate files in a directory, each created on demand."""

    def __init__(self, directory: Path, authority: Authority | None = None) -> None:
        self._directory = directory
        self.authority = authority or Authority.generate()
        self.other_authority = Authority.generate("another CA")
        self.ca = directory / "test-ca.pem"
        write_private(self.ca, self.authority.pair.certificate)

    def write(self, name: str, pair: Pair) -> tuple[Path, Path]:
        return pair.write(self._directory, name)

    def node(self, name: str) -> tuple[Path, Path]:
        return self.write(f"node-{name}", self.authority.node(name))

    def peer(self, name: str) -> Credentials:
        """Returns the TLS settings for a member's Raft port."""
        cert, key = self.node(name)
        return Credentials("peer", PeerFiles(name, cert, key, self.ca))

    def api(self, name: str = "api", *, clients: bool = False) -> Credentials:
        """Returns the TLS settings for a node's API port. `clients` requires client certificates."""
        cert, key = self.node(name)
        return Credentials("api", ApiFiles(cert, key, self.ca if clients else None, self.ca))

    def pairs(self) -> dict[str, Pair]:
        """Returns the pairs that a caller claiming to be n2 may present, keyed by their defect."""
        return {
            "expired": self.authority.node("n2", days=-1),
            "wrong CA": self.other_authority.node("n2"),
            "a client's": self.authority.client(),
            "a non-member's": self.authority.node("n9"),
            "another member's": self.authority.node("n3"),
            "only a common name's": self.named("n2"),
            "an email address's": self.named("client", alternatives=[x509.RFC822Name("n2")]),
            "a wildcard": self.named("client", alternatives=[x509.DNSName("*.raftkv")]),
            "only its host's": self.for_host("127.0.0.1"),
            "server-only": self.server_only("n2"),
        }

    def server_only(self, name: str) -> Pair:
        hosts = (f"{name}{PEER_SUFFIX}", *LOCAL_HOSTS)
        return self.authority.sign(name, hosts, [ExtendedKeyUsageOID.SERVER_AUTH], days=1)

    def for_host(self, host: str) -> Pair:
        """Returns a member's pair as etcd's recipe for cfssl makes it, without the member's name."""
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self.authority.sign("etcd", [host], uses, days=1)

    def named(self, *common_names: str, alternatives: Sequence[x509.GeneralName] = ()) -> Pair:
        """Returns a client's pair with any number of common names."""
        return issue(self.authority.pair, common_names, alternatives, [ExtendedKeyUsageOID.CLIENT_AUTH])

    def caller(self, name: str, pair: Pair | None) -> ssl.SSLContext:
        """Returns a client context that presents the pair and does not verify the server."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if pair is not None:
            context.load_cert_chain(*self.write(f"caller-{name.replace(' ', '-')}", pair))
        return context


def issue(
    issuer: Pair | None,
    common_names: Sequence[str],
    alternatives: Sequence[x509.GeneralName] = (),
    uses: Sequence[x509.ObjectIdentifier] = (),
    *,
    is_ca: bool = False,
) -> Pair:
    """Returns a pair that `Authority` would not make. Without an `issuer`, it signs itself."""
    key = ec.generate_private_key(ec.SECP256R1())
    names = [x509.NameAttribute(NameOID.COMMON_NAME, name) for name in common_names]
    subject = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, "tests"), *names])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=subject if issuer is None else x509.load_pem_x509_certificate(issuer.certificate).subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - timedelta(hours=1),
        not_valid_after=now + timedelta(days=365),
    ).add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
    if alternatives:
        builder = builder.add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
    if uses:
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    signing_key = key if issuer is None else load_pem_private_key(issuer.key, None)
    certificate = builder.sign(signing_key, hashes.SHA256())
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Pair(certificate.public_bytes(Encoding.PEM), key_pem)


def reissue(cluster: LocalCluster, name: str, *, seconds: float = 86_400.0) -> None:
    """Replaces a node's certificate with one that expires after that time."""
    directory = cluster.tls_dir
    authority = Authority.read(directory / "ca.pem", directory / "ca.key")
    pair = authority.node(name, (*LOCAL_HOSTS, cluster.host(name)), days=seconds / 86_400)
    replace_private(directory / f"{name}.key", pair.key)
    replace_private(directory / f"{name}.pem", pair.certificate)


def authority_without_key_usage() -> Authority:
    """Returns a CA like that of `openssl req -x509`, which strict verification rejects."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=plain CA")
    now, day = datetime.now(UTC), timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    return Authority(builder.sign(key, hashes.SHA256()), key)


def old_tls() -> ssl.SSLContext:
    """Returns a client context that offers only TLS 1.1."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ciphers("ALL:@SECLEVEL=0")
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    return context
