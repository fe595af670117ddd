"""Authentication with tokens from a real identity provider over HTTPS, and with invalid tokens."""

from __future__ import annotations

import asyncio
import base64
import json
import threading
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.parse import urlsplit

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from cluster.certificate_authority import Authority
from raftkv.access import issuers
from raftkv.access.issuers import (
    KEYS_SECONDS_MAX,
    LEEWAY_S,
    LIFETIME_S_MAX,
    PAUSE_S,
    IssuerKeys,
    Issuers,
    JsonReader,
)
from raftkv.client import Client, credentials
from raftkv.config.limits import Limits
from raftkv.errors import NotReady, Unauthenticated
from raftkv.net.tls.credentials import Security
from tests.contract.conftest import Node, start_node
from tests.contract.issuers import issuer
from tests.contract.plain import Reply
from tests.contract.tokens import SampleToken, install_token, make_token
from tests.support.issuer import AUDIENCE, SUBJECT, Issuer

__all__ = ["issuer"]

TOKENS_ON = Security(auth="tokens")


@dataclass
class Deployment:
    node: Node
    issuer: Issuer
    admin: SampleToken
    now: float = 1000.0

    async def create(
        self, subject: str = SUBJECT, creator: SampleToken | None = None, **fields: Any
    ) -> Reply:
        identity = {"issuer": self.issuer.url, "subject": subject}
        body = {
            "name": "api",
            "grants": [{"role": "read", "prefix": "shop/"}],
            "identity": identity,
            **fields,
        }
        headers = (creator or self.admin).headers
        return await self.node.http("POST", "/v1/tokens", json.dumps(body).encode(), headers)

    async def get(self, bearer: str, target: str = "/v1/kv?prefix=shop/") -> Reply:
        return await self.node.http("GET", target, headers={"Authorization": f"Bearer {bearer}"})


@pytest.fixture
async def deployment(issuer: Issuer) -> AsyncIterator[Deployment]:
    trusted = Issuers(
        {issuer.url: ""}, audience=AUDIENCE, ca_file=issuer.ca, monotonic=lambda: deployment.now
    )
    node = await start_node(Limits(), security=TOKENS_ON, issuers=trusted)
    deployment = Deployment(node, issuer, install_token(make_token(("admin", b"")), node))
    yield deployment
    await node.api.close()


async def test_an_identity_has_its_tokens_permissions_until_revocation(deployment: Deployment) -> None:
    signed = deployment.issuer.sign()
    refused = await deployment.get(signed)
    assert (refused.status, SUBJECT in refused.json["detail"]) == (401, True)  # it is bound to no token
    created = await deployment.create()
    assert (created.status, "token" in created.json) == (201, False)
    assert created.json["identity"] == {"issuer": deployment.issuer.url, "subject": SUBJECT}
    for token in (signed, deployment.issuer.sign("curve", "ES256"), deployment.issuer.sign(aud=AUDIENCE)):
        assert (await deployment.get(token)).status == 200
        assert (await deployment.get(token, "/v1/kv?prefix=other/")).status == 403
    assert (
        await deployment.get(deployment.issuer.sign(sub="system:serviceaccount:shop:other"))
    ).status == 401
    described = (await deployment.get(signed, "/v1/tokens/self")).json
    assert described["id"] == created.json["id"]
    assert (await deployment.get(f"rkv_{created.json['id']}_{'x' * 64}")).status == 401  # it has no secret
    assert (await deployment.create()).json["code"] == "token_exists"
    revoked = await deployment.node.http(
        "DELETE", f"/v1/tokens/{created.json['id']}", headers=deployment.admin.headers
    )
    assert revoked.status == 200
    assert (await deployment.get(signed)).status == 401


@pytest.mark.parametrize("is_id_reused", [False, True])
async def test_only_the_tokens_of_a_withdrawn_key_stop_working(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, is_id_reused: bool
) -> None:
    issuer, guard = deployment.issuer, deployment.node.api.guard
    await deployment.create()
    tokens = issuer.sign(), issuer.sign("curve", "ES256")
    assert [(await deployment.get(token)).status for token in tokens] == [200, 200]
    withdrawn, kept = (guard.caller(f"Bearer {token}") for token in tokens)  # as held by open watches

    monkeypatch.setattr(issuer, "keys", {"curve": issuer.keys["curve"]})
    if is_id_reused:
        issuer.add("first", rsa.generate_private_key(public_exponent=65537, key_size=2048))
    deployment.now += KEYS_SECONDS_MAX + 1
    assert (await deployment.get(issuer.sign("curve", "ES256", jti="new"))).status == 200
    install_token(make_token(("read", b"")), deployment.node)  # begins a new epoch of the cache

    assert [(await deployment.get(token)).status for token in tokens] == [401, 200]
    assert guard.current_rights(kept).id == kept.id
    with pytest.raises(Unauthenticated, match="withdrawn"):
        guard.current_rights(withdrawn)


def forged(issuer: Issuer) -> dict[str, str]:
    """Returns invalid tokens, keyed by their defect."""
    now, valid = int(time.time()), issuer.sign()
    head, body, signature = valid.split(".")
    foreign_key = jwt.Key.load(rsa.generate_private_key(public_exponent=65537, key_size=2048), "RS256")
    claims = jwt.decode(valid, options={"verify_signature": False})
    public = (
        issuer.keys["first"]
        .public_key()
        .public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )

    def encode_part(part: Any) -> str:
        return base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=").decode()

    def sign_with_hmac(secret: bytes) -> str:
        """Signs with HMAC, using the public key as the secret, which a naive verifier would accept."""
        signed = f"{encode_part({'alg': 'HS256', 'typ': 'JWT', 'kid': 'first'})}.{body}"
        mac = jwt.get_algorithm_by_name("HS256").sign(signed.encode(), secret)
        return f"{signed}.{base64.urlsafe_b64encode(mac).rstrip(b'=').decode()}"

    deep = base64.urlsafe_b64encode(b"[" * 20_000).decode().rstrip("=")
    return {
        "another issuer": issuer.sign(iss="https://example.com"),
        "no issuer": issuer.sign(iss=None),
        "another audience": issuer.sign(aud=["https://kubernetes.default.svc"]),
        "no audience": issuer.sign(aud=None),
        "expired": issuer.sign(iat=now - 700, nbf=now - 700, exp=now - LEEWAY_S - 1),
        "no end": issuer.sign(exp=None),
        "not yet valid": issuer.sign(nbf=now + LEEWAY_S + 30),
        "too long": issuer.sign(exp=now + LIFETIME_S_MAX + 60),
        "too long, without a start": issuer.sign(iat=None, nbf=None, exp=now + LIFETIME_S_MAX + 600),
        "foreign signature without a key id": jwt.encode(claims, foreign_key, "RS256"),
        "no subject": issuer.sign(sub=None),
        "foreign signature": jwt.encode(claims, foreign_key, "RS256", headers={"kid": "first"}),
        "unknown key": jwt.encode(claims, foreign_key, "RS256", headers={"kid": "mine"}),
        "key embedded in the header": issuer.sign(header={"kid": "mine", "jwk": {"kty": "RSA"}}),
        "another key's id": issuer.sign(header={"kid": "curve"}),
        "no signature": f"{head}.{body}.",
        "cut": valid[:-5],
        "changed": f"{head}.{encode_part({**claims, 'sub': 'system:serviceaccount:shop:admin'})}.{signature}",
        "algorithm none": f"{encode_part({'alg': 'none', 'kid': 'first'})}.{body}.",
        "public key as secret": sign_with_hmac(public),
        "empty secret": sign_with_hmac(b""),
        "no json": "a.b.c",
        "too deep": f"{head}.{deep}.{signature}",
    }


async def test_invalid_credentials_are_rejected(deployment: Deployment) -> None:
    for subject in (SUBJECT, "system:serviceaccount:shop:admin"):
        assert (await deployment.create(subject)).status == 201
    assert (await deployment.get(deployment.issuer.sign())).status == 200
    accepted = {}
    for defect, bearer in forged(deployment.issuer).items():
        for _ in range(2):
            reply = await deployment.get(bearer)
            if reply.status != 401:
                accepted[defect] = reply.status
    assert not accepted


async def test_all_standard_token_variants_are_accepted(deployment: Deployment) -> None:
    await deployment.create()
    issuer, now = deployment.issuer, int(time.time())
    claims = jwt.decode(issuer.sign(), options={"verify_signature": False})
    tokens = {
        "an Azure managed identity": issuer.sign(iat=now - 300, exp=now + 24 * 3600),
        "a long-lived Entra ID token": issuer.sign(iat=now - 300, exp=now + 28 * 3600),
        "no iat, as in a SPIFFE JWT": issuer.sign(iat=None, nbf=None),
        "no key id": jwt.encode(claims, jwt.Key.load(issuer.keys["first"], "RS256"), "RS256"),
        "no key id, and another key": jwt.encode(
            claims, jwt.Key.load(issuer.keys["curve"], "ES256"), "ES256"
        ),
        **{algorithm: issuer.sign(algorithm=algorithm) for algorithm in ("RS512", "PS256", "PS384")},
    }
    statuses = {name: (await deployment.get(token)).status for name, token in tokens.items()}
    assert statuses == dict.fromkeys(tokens, 200)


@pytest.mark.parametrize(
    ("key_set", "accepted"),
    [
        pytest.param([{"kid": None}], True, id="the only key has no id"),
        pytest.param([{}, {"n": "other"}], True, id="the first of two keys with one id"),
        pytest.param([{"n": "other"}, {}], True, id="the second of two keys with one id"),
        pytest.param([{"alg": "PS256"}], False, id="the key names another algorithm"),
        pytest.param([{"use": "enc"}, {"n": "other"}], False, id="the key is for encryption"),
    ],
)
async def test_the_key_set_determines_which_signatures_are_valid(
    deployment: Deployment, tmp_path: Path, key_set: list[dict[str, Any]], accepted: bool
) -> None:
    first = deployment.issuer.document("/keys")["keys"][0]
    other_modulus = first["n"][:100] + first["n"][100:110][::-1] + first["n"][110:]
    keys = [first | changes | ({"n": other_modulus} if "n" in changes else {}) for changes in key_set]
    file = tmp_path / "keys.json"
    file.write_text(json.dumps({"keys": [{k: v for k, v in key.items() if v is not None} for key in keys]}))
    verifier = Issuers({deployment.issuer.url: str(file)}, audience=AUDIENCE)
    identify = verifier.identify(deployment.issuer.sign(), deployment.node.api.hasher, "test")
    if accepted:
        assert (await identify).subject == SUBJECT
    else:
        with pytest.raises(Unauthenticated):
            await identify


async def test_a_cached_token_expires_on_time(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deployment.create()
    signed = deployment.issuer.sign()
    assert (await deployment.get(signed)).status == 200
    guard = deployment.node.api.access_control.guard
    assert guard is not None
    for after_s, status in ((600 + LEEWAY_S - 5, 200), (600 + LEEWAY_S + 1, 401)):
        monkeypatch.setattr(guard, "_clock", lambda after_s=after_s: time.time() + after_s)
        assert (await deployment.get(signed)).status == status


async def test_new_keys_are_fetched_and_unknown_key_ids_do_not_flood_the_issuer(
    deployment: Deployment,
) -> None:
    await deployment.create()
    issuer = deployment.issuer
    assert (await deployment.get(issuer.sign())).status == 200
    requests_before = len(issuer.requests)
    for number in range(20):
        assert (await deployment.get(issuer.sign(header={"kid": f"made-up-{number}"}))).status == 401
    assert len(issuer.requests) == requests_before
    issuer.add("second", rsa.generate_private_key(public_exponent=65537, key_size=2048))
    deployment.now += PAUSE_S + 1
    assert (await deployment.get(issuer.sign("second"))).status == 200
    assert len(issuer.requests) == requests_before + 2


async def test_an_unavailable_issuer_blocks_no_request(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds while an unknown key id is looked up, and after the cached keys become stale."""
    unblocked, now = threading.Event(), 1000.0

    def read(url: str) -> Any:
        unblocked.wait()
        return issuer.document(urlsplit(url).path)

    keys = IssuerKeys(issuer.url, "", read, lambda: now)
    unblocked.set()
    await keys.get("first")
    unblocked.clear()
    try:
        now += PAUSE_S + 1
        unknown_lookup = asyncio.create_task(keys.get("made-up"))
        await asyncio.sleep(0)
        async with asyncio.timeout(20):
            await keys.get("first")
            now += KEYS_SECONDS_MAX
            monkeypatch.setattr(issuers, "READ_SECONDS_MAX", 0.001)
            await keys.get("first")
            monkeypatch.setattr(issuers, "READ_SECONDS_MAX", 60.0)
            await keys.get("first")
    finally:
        unblocked.set()
    with pytest.raises(jwt.InvalidKeyError):
        await unknown_lookup


def test_a_renewed_ca_is_trusted_without_a_restart(issuer: Issuer, tmp_path: Path) -> None:
    ca = tmp_path / "ca.pem"
    ca.write_bytes(Authority.generate("the old CA").pair.certificate)
    read = JsonReader(ca, None)
    with pytest.raises(URLError, match="certificate verify failed"):
        read(f"{issuer.url}/keys")
    ca.write_bytes(issuer.ca.read_bytes())
    assert read(f"{issuer.url}/keys") == issuer.document("/keys")


async def test_an_issuer_cannot_point_to_local_files(issuer: Issuer, tmp_path: Path) -> None:
    file = tmp_path / "keys.json"
    file.write_text(json.dumps(issuer.document("/keys")))

    def read(url: str) -> Any:
        discovery = {"issuer": issuer.url, "jwks_uri": str(file)}
        return discovery if url.startswith("https://") else json.loads(Path(url).read_text())

    keys = IssuerKeys(issuer.url, "", read, lambda: 1000.0)
    with pytest.raises(NotReady):
        await keys.get("first")


@pytest.mark.parametrize("first", [True, False])
async def test_only_the_first_issuer_sees_the_nodes_token(
    issuer: Issuer, tmp_path: Path, first: bool
) -> None:
    """The token is a secret between that issuer and the node."""
    file = tmp_path / "token"
    file.write_text("secret")
    key_locations = {issuer.url: ""} if first else {"https://example.com": "", issuer.url: ""}
    node = await start_node(
        Limits(),
        security=TOKENS_ON,
        issuers=Issuers(key_locations, audience=AUDIENCE, ca_file=issuer.ca, token_file=file),
    )
    await node.http("GET", "/v1/status", headers={"Authorization": f"Bearer {issuer.sign()}"})
    assert issuer.authorization == ("Bearer secret" if first else None)
    await node.api.close()


async def test_only_a_global_administrator_binds_identities_to_tokens(deployment: Deployment) -> None:
    """Whoever binds an identity first excludes everyone else."""
    part = install_token(make_token(("admin", b"shop/")), deployment.node)
    assert (await deployment.create(creator=part)).status == 403
    assert (await deployment.create(identity={"issuer": "", "subject": "x"})).status == 400
    assert (await deployment.create(identity={"issuer": "x"})).status == 400


@pytest.mark.parametrize("url", ["a file", "nowhere"])
async def test_issuer_keys_can_be_loaded_from_a_file(issuer: Issuer, tmp_path: Path, url: str) -> None:
    """While the keys are missing the client may retry, because it is not at fault."""
    file = tmp_path / "keys.json"
    if url == "a file":
        file.write_text(json.dumps(issuer.document("/keys")))
    node = await start_node(
        Limits(), security=TOKENS_ON, issuers=Issuers({issuer.url: str(file)}, audience=AUDIENCE)
    )
    reply = await node.http("GET", "/v1/status", headers={"Authorization": f"Bearer {issuer.sign()}"})
    assert reply.status == (401 if url == "a file" else 503)
    await node.api.close()


async def test_a_watch_continues_after_token_renewal(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a pod, the file is replaced long before the old token expires."""
    monkeypatch.setattr(credentials, "CHECK_INTERVAL_S", 0.0)
    await deployment.create(
        grants=[{"role": "read", "prefix": "shop/"}, {"role": "write", "prefix": "shop/"}]
    )
    file = tmp_path / "token"
    file.write_text(deployment.issuer.sign())
    guard = deployment.node.api.access_control.guard
    assert guard is not None
    async with (
        asyncio.timeout(20),
        Client(f"http://127.0.0.1:{deployment.node.api.port}", token=file) as client,
    ):
        watch = client.watch(prefix="shop/", initial=True)
        await client.put("shop/0", "")
        assert (await anext(watch)).key == "shop/0"
        await deployment.create("another")  # changes to other tokens do not affect it
        file.write_text(deployment.issuer.sign(exp=int(time.time()) + 7200))
        monkeypatch.setattr(guard, "_clock", lambda: time.time() + 3600)
        for number in range(1, 4):
            await client.put(f"shop/{number}", "")
            assert (await anext(watch)).key == f"shop/{number}"
        await watch.aclose()  # type: ignore[attr-defined]
