"""Certificates for the TLS tests: one CA, and valid and invalid certificates of every kind."""

from __future__ import annotations

import ssl
import warnings
from pathlib import Path

from cryptography.x509.oid import ExtendedKeyUsageOID

from cluster.certificate_authority import LOCAL_HOSTS, Authority, Pair
from cluster.private_files import write_private
from raftkv.net.tls.credentials import PEER_SUFFIX, ApiFiles, Credentials, PeerFiles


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
            "server-only": self.server_only("n2"),
        }

    def server_only(self, name: str) -> Pair:
        hosts = (f"{name}{PEER_SUFFIX}", *LOCAL_HOSTS)
        return self.authority.sign(name, hosts, [ExtendedKeyUsageOID.SERVER_AUTH], days=1)

    def caller(self, name: str, pair: Pair | None) -> ssl.SSLContext:
        """Returns a client context that presents the pair and does not verify the server."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if pair is not None:
            context.load_cert_chain(*self.write(f"caller-{name.replace(' ', '-')}", pair))
        return context


def old_tls() -> ssl.SSLContext:
    """Returns a client context that offers only TLS 1.1."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ciphers("ALL:@SECLEVEL=0")
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    return context
