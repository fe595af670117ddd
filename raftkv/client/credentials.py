"""A client's token and TLS context, which are reloaded when their files change.

No thread watches the files. A request checks them if a second has passed since the last check, and again if
it fails in a way that new credentials could fix. Files that can't be loaded leave the previous credentials in
use, because a certificate and its key are rarely replaced atomically.
"""

from __future__ import annotations

import base64
import json
import math
import ssl
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftkv.client.log_errors import log
from raftkv.errors import ConfigError
from raftkv.net.tls.contexts import client_context
from raftkv.system.text_files import NotText, name_of, read_text, strip_comments

CHECK_INTERVAL_S: Final = 1.0

# A program may adjust the result of `tls_context` with these attributes and methods.
_TLS_ATTRIBUTES: Final = (
    "check_hostname",
    "verify_mode",
    "verify_flags",
    "minimum_version",
    "maximum_version",
    "options",
    "hostname_checks_common_name",
    "post_handshake_auth",
    "keylog_filename",
)
_TLS_METHOD_PREFIXES: Final = ("load_", "set_")

T = TypeVar("T")


def tls_context(
    ca_file: Path | None = None, cert_file: Path | None = None, key_file: Path | None = None
) -> ssl.SSLContext:
    """Returns an SSL context for connecting to a node. The server certificate and host name are verified
    against `ca_file`, or against the system CAs by default. For mutual TLS (mTLS), pass a client certificate
    in `cert_file`. Raises ConfigError if a file cannot be loaded.

    A client that uses this context reloads the files when they change. If the new files cannot be loaded, it
    logs a warning and continues to use the previous ones. A reload repeats your own calls on the context,
    such as `load_cert_chain`, so any files that they refer to must remain readable."""
    files = _TlsFiles(ca_file, cert_file, key_file)
    vars(files.original)["raftkv_files"] = files
    return files.original


@dataclass(frozen=True, slots=True, repr=False)  # A traceback must not reveal the token.
class Credentials:
    """What one request is sent with. aiohttp pools connections by their TLS context, so a request with a new
    context never reuses a connection that has the old certificate."""

    token: str | None
    tls: ssl.SSLContext | None
    identity: object  # Who the token authenticates. The cluster keeps idempotency keys per identity.

    def authorize(self, headers: Mapping[str, str]) -> Mapping[str, str]:
        """Returns the headers with the Authorization header added."""
        return headers if self.token is None else {"Authorization": f"Bearer {self.token}", **headers}


class CredentialSource:
    """Supplies a client's current credentials."""

    def __init__(self, token: str | Path | None, tls: ssl.SSLContext | None) -> None:
        """Raises ValueError if the token or its file is invalid."""
        self._token_file: _WatchedFiles[str] | None = None
        if isinstance(token, Path):
            self._token_file = _WatchedFiles([token], read_token)
            token = self._token_file.value
        self._tls_files: _TlsFiles | None = getattr(tls, "raftkv_files", None)
        self._current = Credentials(token and checked_token(token), tls, None)
        self._check_at = -math.inf

    def current(self, pinned: Credentials | None = None) -> Credentials:
        """Returns the newest credentials, or the newest that have the identity of `pinned`. A write that may
        have been applied must keep its identity, or the cluster would apply its retry as another write."""
        current = self._current if monotonic() < self._check_at else self.reload()
        if pinned is None or pinned.identity == current.identity:
            return current
        return replace(pinned, tls=current.tls) if pinned.token else pinned

    def are_outdated(self, sent: Credentials | None, status: int) -> bool:
        """Whether a response with this status rejects credentials that have since been replaced."""
        return status == 401 and self.reload() != sent

    def reload(self) -> Credentials:
        """Checks the files now."""
        self._check_at = monotonic() + CHECK_INTERVAL_S
        token = self._token_file.reload() if self._token_file else self._current.token
        tls, certificate = self._tls_files.reload() if self._tls_files else (self._current.tls, None)
        self._current = Credentials(token, tls, _identity_of(token) if token else certificate)
        return self._current


def _identity_of(token: str) -> object:
    """A renewed JWT has the same issuer and subject. Any other token is its own identity."""
    with suppress(ValueError, KeyError, TypeError):
        _, payload, _ = token.split(".")
        claims = json.loads(base64.urlsafe_b64decode(payload + "=="))
        return claims["iss"], claims["sub"]
    return token


def read_token(file: Path) -> str:
    """Raises ValueError if the file is unreadable or holds no valid token."""
    try:
        return checked_token(strip_comments(read_text(file)), f"token file {file}")
    except NotText as error:
        raise ValueError(f"token file {file}: {error}") from None
    except OSError as error:
        raise ValueError(f"token file {name_of(file)}: cannot be read: {error.strerror}") from None


def checked_token(text: str, source: str = "token") -> str:
    """Returns the token without surrounding whitespace. The ValueError doesn't reveal the token."""
    token = text.strip()
    if not token or not token.isascii() or not token.isprintable() or " " in token:
        expected = "expected printable ASCII without spaces"
        raise ValueError(f"{source}: these {len(token)} characters are not a token; {expected}")
    return token


class _WatchedFiles(Generic[T]):
    """The latest successful result of `load(*paths)`. It compares the contents of the files, which also
    detects a swapped symbolic link, and two writes with the same timestamp."""

    def __init__(self, paths: Sequence[Path | None], load: Callable[..., T]) -> None:
        self._paths = [path and path.absolute() for path in paths]  # The program may change its directory.
        self._load = load
        self._contents = self._read()
        self._failed_contents: list[bytes | None] | None = None
        self._retry_at = -math.inf  # A load can also fail for other reasons than those contents.
        self.value = load(*paths)

    def reload(self) -> T:
        contents = self._read()
        if contents == self._contents:
            self._failed_contents = None
        elif contents != self._failed_contents or monotonic() >= self._retry_at:
            try:
                self.value = self._load(*self._paths)
            except (ConfigError, ValueError, OSError) as error:
                if contents != self._failed_contents:
                    log.warning('credentials_reload_failed reason="%s" using=previous', error)
                self._failed_contents, self._retry_at = contents, monotonic() + CHECK_INTERVAL_S
            else:
                # Set this after `value`. Otherwise another thread could find the contents unchanged, and
                # return the old value.
                self._contents = contents
                log.info('credentials_reloaded files="%s"', ",".join(map(str, filter(None, self._paths))))
        return self.value

    def _read(self) -> list[bytes | None]:
        return [_content_of(path) for path in self._paths if path is not None]


def _content_of(path: Path) -> bytes | None:
    """Returns None unless it is a readable, regular file. Reading a pipe would consume it, or block."""
    try:
        return path.read_bytes() if path.is_file() else None
    except OSError:
        return None


def _load_tls(ca: Path | None, certificate: Path | None, key: Path | None) -> _Tls:
    return _Tls(client_context(ca, certificate, key), _content_of(certificate) if certificate else None)


class _Tls(NamedTuple):
    context: ssl.SSLContext
    certificate: bytes | None


class _TlsFiles(_WatchedFiles[_Tls]):
    """Builds a new context whenever the files change, because OpenSSL can't remove a CA from an existing one.

    The program holds the `original` context and may adjust it, for example to load an encrypted key. A
    context can't be copied, so such calls are recorded and repeated on each new context. A subclass would be
    the usual way to record them, but it breaks if gevent patches `ssl` after this module is imported.
    """

    def __init__(self, *paths: Path | None) -> None:
        self._calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []
        super().__init__(paths, _load_tls)
        self.original = self.value.context
        self._load = self._build_successor
        for name in dir(self.original):
            if name.startswith(_TLS_METHOD_PREFIXES):
                setattr(self.original, name, partial(self._call_and_record, name))

    def _call_and_record(self, name: str, *arguments: Any, **options: Any) -> None:
        for context in {self.original, self.value.context}:
            getattr(type(context), name)(context, *arguments, **options)
        call = name, arguments, options
        self._calls = [*(earlier for earlier in self._calls if earlier != call), call]

    def _build_successor(self, *paths: Path | None) -> _Tls:
        context, certificate = _load_tls(*paths)
        for name in _TLS_ATTRIBUTES:
            if (value := getattr(self.original, name, None)) != getattr(context, name, None):
                setattr(context, name, value)
        for name, arguments, options in self._calls:
            getattr(context, name)(*arguments, **options)
        return _Tls(context, certificate)
