"""An identity provider on loopback: an HTTPS server that publishes its keys and signs tokens."""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from jwt.algorithms import ECAlgorithm, RSAAlgorithm

from cluster.certificate_authority import Authority
from cluster.private_files import write_private

AUDIENCE = "raftkv"
SUBJECT = "system:serviceaccount:shop:api"
PrivateKey = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey


class Issuer:
    """A fake OIDC issuer. `ca` is the CA file for its certificate; `requests` lists the paths fetched."""

    def __init__(self, url: str, ca: Path) -> None:
        self.url = url
        self.ca = ca
        self.requests: list[str] = []
        self.authorization: str | None = None  # from the latest request
        self.keys: dict[str, PrivateKey] = {}
        self.add("first", rsa.generate_private_key(public_exponent=65537, key_size=2048))

    def add(self, name: str, key: PrivateKey) -> None:
        self.keys[name] = key

    def sign(
        self,
        key: str = "first",
        algorithm: str = "RS256",
        header: dict[str, Any] | None = None,
        **claims: Any,
    ) -> str:
        """Returns a signed token. `claims` override the defaults, and None omits a claim."""
        now = int(time.time())
        defaults = {
            "iss": self.url,
            "sub": SUBJECT,
            "aud": [AUDIENCE],
            "iat": now,
            "nbf": now,
            "exp": now + 600,
        }
        payload = {name: value for name, value in (defaults | claims).items() if value is not None}
        return jwt.encode(
            payload,
            jwt.Key.load(self.keys[key], algorithm),
            algorithm,
            headers={"kid": key, **(header or {})},
        )

    def document(self, path: str) -> Any:
        if path == "/.well-known/openid-configuration":
            return {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}
        return {"keys": [_public(name, key) for name, key in self.keys.items()]} if path == "/keys" else None


def _public(name: str, key: PrivateKey) -> dict[str, Any]:
    if isinstance(key, rsa.RSAPrivateKey):
        jwk = RSAAlgorithm.to_jwk(key.public_key(), as_dict=True)
    else:
        jwk = ECAlgorithm.to_jwk(key.public_key(), as_dict=True)
    return {**jwk, "kid": name, "use": "sig"}


@contextmanager
def running(directory: Path) -> Iterator[Issuer]:
    authority = Authority.generate()
    certificate, key = authority.node("issuer").write(directory, "issuer")
    write_private(directory / "issuer-ca.pem", authority.pair.certificate)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            issuer.requests.append(self.path)
            issuer.authorization = self.headers.get("Authorization")
            accepted = "jwk-set+json" in self.headers["Accept"] or self.path != "/keys"
            document = issuer.document(self.path) if accepted else None
            body = json.dumps(document).encode()
            self.send_response(404 if document is None else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(certificate, key)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    issuer = Issuer(f"https://127.0.0.1:{server.server_port}", directory / "issuer-ca.pem")
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
    thread.start()
    try:
        yield issuer
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
