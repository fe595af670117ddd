"""Builds TLS contexts from files. Every connection uses TLS 1.2 or newer."""

from __future__ import annotations

import os
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import IO

from raftkv.errors import ConfigError
from raftkv.system.text_files import NotText, decode_text, name_of, without_name


def client_context(
    ca_file: Path | None = None, cert_file: Path | None = None, key_file: Path | None = None
) -> ssl.SSLContext:
    """Returns an SSL context for connecting to a node. The server certificate and host name are verified
    against `ca_file`, or against the system CAs by default. For mutual TLS (mTLS), pass a client certificate
    in `cert_file`. Raises ConfigError if a file cannot be loaded."""
    if key_file is not None and cert_file is None:
        raise ConfigError(f"key file {key_file}: it has no certificate file; specify both")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    harden(context)
    if ca_file is None:
        context.load_default_certs(ssl.Purpose.SERVER_AUTH)
    else:
        load_ca(context, "CA file", ca_file)
    if cert_file is not None:
        load_pair(context, "certificate file", cert_file, "key file", key_file or cert_file)
    return context


@cache
def system_context() -> ssl.SSLContext:
    """Returns Python's default context for HTTP/1.1, which trusts the system's CAs. Loading them takes about
    30 ms, so call this only for an https URL."""
    context = ssl.create_default_context()
    # Python 3.13 turned this on, which rejects private CAs that worked, such as one without a key usage.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["http/1.1"])
    return context


def harden(context: ssl.SSLContext) -> None:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION


def load_pair(context: ssl.SSLContext, cert_flag: str, cert: Path, key_flag: str, key: Path) -> None:
    """Loads a certificate chain and its key. Raises ConfigError, which names each file by its flag."""

    def encrypted() -> str:
        """Without this callback, OpenSSL would ask for the password on the terminal."""
        raise ConfigError(f"{key_flag} {key}: the key is encrypted; provide one without a password")

    try:
        with _for_openssl(cert_flag, cert) as cert_path, _for_openssl(key_flag, key) as key_path:
            context.load_cert_chain(cert_path, key_path, password=encrypted)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise ConfigError(
                f"{key_flag} {key} is not the key of the certificate in {cert_flag} {cert}"
            ) from error
        reason = f"not a certificate and its key in PEM: {reason_of(error)}"
        raise ConfigError(f"{cert_flag} {cert} and {key_flag} {key}: {reason}") from error


def load_ca(context: ssl.SSLContext, flag: str, path: Path) -> None:
    """Trusts every certificate in the file. OpenSSL's default also demands the root above an intermediate CA,
    but adding that root would admit the certificates of all its other CAs."""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        with _for_openssl(flag, path) as readable:
            context.load_verify_locations(readable)
    except ssl.SSLError as error:
        raise ConfigError(f"{flag} {path}: no certificates in PEM: {reason_of(error)}") from error


def read_pem(path: Path) -> bytes:
    """Returns a PEM file as ASCII, however it was saved. Raises OSError."""
    return _as_ascii(path.read_bytes())


def _as_ascii(data: bytes) -> bytes:
    """Non-ASCII characters can only be in comments, or byte order marks that concatenation left behind."""
    try:
        return decode_text(data).encode("ascii", errors="ignore")
    except NotText:
        return data


@contextmanager
def _for_openssl(flag: str, path: Path) -> Iterator[str | Path]:
    """Yields the path of a plain PEM file, since `ssl` loads keys only from files. Raises ConfigError.

    A file in another encoding is converted into an anonymous file, in memory where the system allows it.
    So is a pipe, which can be read only once.
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        cause = without_name(error)
        raise ConfigError(f"{flag} {name_of(path)}: cannot be read: {error.strerror}") from cause
    pem = _as_ascii(data)
    if path.is_file() and pem in (data, data.replace(b"\r\n", b"\n")):
        yield path
        return
    with _anonymous_file() as file:
        file.write(pem)
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}"


def _anonymous_file() -> IO[bytes]:
    # macOS lacks this call, and so does a Python that was built for older Linux systems, such as conda's.
    create = getattr(os, "memfd_create", None)
    return open(create("pem"), "w+b") if create else tempfile.TemporaryFile()


def reason_of(error: ssl.SSLError) -> str:
    return (error.reason or str(error)).lower().replace("_", " ")
