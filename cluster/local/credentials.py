"""Creates and reads the secret, the token and the certificates of a local cluster."""

from __future__ import annotations

import secrets
import ssl
from contextlib import suppress

from cluster.local.layout import Layout
from cluster.private_files import write_private
from raftkv.access.secret import new_token
from raftkv.net.tls.contexts import client_context
from raftkv.system.text_files import read_text, strip_comments


class Credentials:
    """Never replaces a file, so a restarted cluster keeps its credentials, and a user can supply others."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._client_context: ssl.SSLContext | None = None  # loaded on first use

    def create_missing(self, *, with_token: bool) -> None:
        with suppress(FileExistsError):
            write_private(self._layout.secret_path, f"{secrets.token_hex(32)}\n".encode())
        if with_token:
            with suppress(FileExistsError):
                write_private(self._layout.token_path, f"{new_token().text}\n".encode())
        if self._layout.tls:
            self._create_missing_certificates()

    def read_token(self) -> str | None:
        path = self._layout.token_path
        return strip_comments(read_text(path)) if path.exists() else None

    def client_context(self) -> ssl.SSLContext:
        """Creates the certificates if no node has started yet."""
        if self._client_context is None:
            self._create_missing_certificates()
            files = self._layout.tls_dir
            self._client_context = client_context(
                files / "ca.pem", files / "client.pem", files / "client.key"
            )
        return self._client_context

    def _create_missing_certificates(self) -> None:
        from cluster.certificate_authority import LOCAL_HOSTS, make_all  # slow to import, and rarely needed

        layout = self._layout
        new = [name for name in layout.names if not (layout.tls_dir / f"{name}.pem").exists()]
        if new:
            make_all(layout.tls_dir, [(name, (*LOCAL_HOSTS, layout.host(name))) for name in new])
