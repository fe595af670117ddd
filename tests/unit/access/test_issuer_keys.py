"""How a node gets an issuer's keys. `tests/contract/test_identities.py` presents tokens to a node."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from unittest.mock import ANY

import jwt
import pytest

from raftkv.access import issuers
from raftkv.access.hasher import Hasher
from raftkv.access.issuers import (
    KEYS_SECONDS_MAX,
    LEEWAY_S,
    PAUSE_S,
    IssuerKeys,
    Issuers,
    JsonReader,
    VerifiedIdentity,
)
from raftkv.errors import ConfigError, NotReady, Unauthenticated
from tests.contract.issuers import issuer
from tests.support.issuer import AUDIENCE, SUBJECT, Issuer

__all__ = ["issuer"]


async def test_keys_are_fetched_ahead_of_need_and_a_failure_is_logged_once(
    issuer: Issuer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file, hasher = tmp_path / "keys.json", Hasher()
    trusted = Issuers({issuer.url: str(file)}, audience=AUDIENCE)
    assert [await trusted.prefetch() for _ in range(2)] == [PAUSE_S] * 2
    (error,) = trusted.errors()
    assert error.startswith(f"the keys of --issuer {issuer.url} can't be read: ")
    (line,) = caplog.messages
    assert line.startswith(f"issuer_keys_failed issuer={issuer.url} reason=")
    assert str(file) in line

    file.write_text(json.dumps(issuer.document("/keys")))
    assert await trusted.prefetch() == KEYS_SECONDS_MAX
    file.unlink()
    token = issuer.sign()
    expires_s = jwt.decode(token, options={"verify_signature": False})["exp"] + LEEWAY_S
    assert await trusted.identify(token, hasher, "") == VerifiedIdentity(issuer.url, SUBJECT, expires_s, ANY)
    hasher.close()


async def test_keys_are_fetched_again_when_they_are_old_or_lack_an_id(issuer: Issuer) -> None:
    fetched_at, now = [], 0.0

    def read(_: str) -> dict:
        fetched_at.append(now)
        return issuer.document("/keys")

    keys = IssuerKeys(issuer.url, "a file", read, lambda: now)
    for now in (0, KEYS_SECONDS_MAX, KEYS_SECONDS_MAX + 1):  # noqa: B007  # the clock reads it
        await keys.get("first")
    for pause_s in (PAUSE_S, 1):
        now += pause_s
        with pytest.raises(jwt.InvalidKeyError, match="has no key 'unknown'"):
            await keys.get("unknown")

    assert fetched_at == [0, KEYS_SECONDS_MAX + 1, KEYS_SECONDS_MAX + PAUSE_S + 2]


async def test_discovery_must_name_the_configured_issuer(issuer: Issuer) -> None:
    keys = IssuerKeys(issuer.url + "/", "", JsonReader(issuer.ca, None), lambda: 0)

    with pytest.raises(NotReady):
        await keys.get("first")
    assert f"specifies the issuer {issuer.url!r}; use that as --issuer" in keys.error
    assert f"{issuer.url}/.well-known/openid-configuration specifies" in keys.error


def test_a_document_must_be_a_json_object_of_bounded_size(
    issuer: Issuer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, url = JsonReader(issuer.ca, None), f"{issuer.url}/keys"
    size = len(json.dumps(issuer.document("/keys")))
    (tmp_path / "list.json").write_text("[]")
    with pytest.raises(ValueError, match="is not a JSON object"):
        read(str(tmp_path / "list.json"))

    monkeypatch.setattr(issuers, "READ_BYTES_MAX", size)
    assert read(url) == issuer.document("/keys")
    monkeypatch.setattr(issuers, "READ_BYTES_MAX", size - 1)
    with pytest.raises(ValueError, match=f"has more than {size - 1} bytes"):
        read(url)


def test_a_wrong_ca_file_is_named_at_the_start_and_when_it_breaks_later(
    issuer: Issuer, tmp_path: Path
) -> None:
    ca = tmp_path / "ca.pem"
    with pytest.raises(ConfigError, match=f"^--issuer-ca.*{ca}"):
        JsonReader(ca, None)

    ca.write_bytes(issuer.ca.read_bytes())
    read = JsonReader(ca, None)
    ca.unlink()
    with pytest.raises(ValueError, match=str(ca)):
        read(f"{issuer.url}/keys")


async def test_old_keys_are_awaited_only_while_the_issuer_responds(issuer: Issuer) -> None:
    """A withdrawn key must stop working promptly, but an outage must delay nobody."""
    documents, now = [issuer.document("/keys"), {}], 0.0
    listed = documents[0]["keys"][0]
    keys = IssuerKeys(issuer.url, "a file", lambda _: documents.pop(0), lambda: now)
    for _ in range(2):
        await keys.refresh()
    assert keys.error

    now += KEYS_SECONDS_MAX + 1
    documents += [{"keys": ["not a key", listed | {"kid": name}]} for name in ("second", "third")]
    assert await keys.get("first")
    await keys.refresh()
    assert await keys.get("second")

    now += KEYS_SECONDS_MAX + 1
    with pytest.raises(jwt.InvalidKeyError):
        await keys.get("second")


async def test_a_token_joins_the_fetch_in_progress(issuer: Issuer) -> None:
    reads = []
    keys = IssuerKeys(issuer.url, "file", lambda at: reads.append(at) or issuer.document("/keys"), lambda: 0)
    await asyncio.gather(keys.refresh(), keys.get("first"))
    assert reads == ["file"]


async def test_an_issuer_that_is_no_string_is_refused() -> None:
    token = jwt.api_jws.encode(json.dumps({"iss": ["a", "list"]}).encode(), None, "none")
    with pytest.raises(Unauthenticated, match="doesn't trust"):
        await Issuers({}, audience=AUDIENCE).identify(token, Hasher(), "")
