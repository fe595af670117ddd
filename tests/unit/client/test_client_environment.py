"""What a client reads from its environment, and what importing it loads."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.client import DEFAULT_ENDPOINTS, Client, SyncClient
from raftkv.errors import ConfigError
from tests.support.certificates import Certificates
from tests.unit.fake_node import FakeNode, written

VARIABLES = ("CONTEXT", "ENDPOINTS", "TOKEN", "TOKEN_FILE", "CA_FILE", "CERT_FILE", "KEY_FILE")


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    for name in VARIABLES:
        monkeypatch.delenv(f"RAFTKV_{name}", raising=False)
    return monkeypatch


async def test_client_without_arguments_uses_the_environment(
    environment: pytest.MonkeyPatch,
) -> None:
    async with FakeNode(written()) as node:
        environment.setenv("RAFTKV_ENDPOINTS", node.url.removeprefix("http://"))
        environment.setenv("RAFTKV_TOKEN", "secret\n")
        async with Client() as client:
            await client.put("k", b"v")
        assert node.requests[0].headers["authorization"] == "Bearer secret"


async def test_environment_token_is_not_sent_to_another_cluster(environment: pytest.MonkeyPatch) -> None:
    environment.setenv("RAFTKV_TOKEN", "secret")
    async with FakeNode(written()) as node, Client(node.url) as client:
        await client.put("k", b"v")
        assert "authorization" not in node.requests[0].headers


def test_environment_endpoints_use_https_with_a_ca(environment: pytest.MonkeyPatch, tmp_path: Path) -> None:
    environment.setenv("RAFTKV_CA_FILE", str(Certificates(tmp_path).ca))
    environment.setenv("RAFTKV_ENDPOINTS", "n1:8400,http://n2:8400")
    assert Client().endpoints == ("https://n1:8400", "http://n2:8400")


def test_endpoints_default_to_a_local_cluster() -> None:
    assert Client().endpoints == DEFAULT_ENDPOINTS


async def test_context_supplies_its_cluster_and_no_foreign_token(
    environment: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    token = tmp_path / "token"
    token.write_text("of-prod")
    environment.setenv("XDG_CONFIG_HOME", str(tmp_path))
    async with FakeNode(written()) as prod:
        stored = {
            "prod": {"RAFTKV_ENDPOINTS": prod.url, "RAFTKV_TOKEN_FILE": str(token)},
            "test": {"RAFTKV_ENDPOINTS": "http://test:8400"},
        }
        (tmp_path / "raftkv").mkdir()
        (tmp_path / "raftkv" / "contexts.json").write_text(json.dumps({"current": "test", "by_name": stored}))
        assert Client().endpoints == ("http://test:8400",)
        environment.setenv("RAFTKV_ENDPOINTS", "http://other:8400")
        environment.setenv("RAFTKV_TOKEN", "of-other")
        assert Client().endpoints == ("http://other:8400",)
        environment.setenv("RAFTKV_CONTEXT", "prod")
        async with Client() as client:
            await client.put("k", b"v")
        assert prod.requests[0].headers["authorization"] == "Bearer of-prod"
    environment.setenv("RAFTKV_CONTEXT", "prd")
    with pytest.raises(ValueError, match="there is no context 'prd'; stored contexts: prod, test"):
        Client()


@pytest.mark.parametrize(
    "text", ["http://h:port", "http://h:99999", "http://[::1", "ftp://h", "h:1,,h:2", ","]
)
def test_malformed_endpoints_name_the_variable(text: str, environment: pytest.MonkeyPatch) -> None:
    environment.setenv("RAFTKV_ENDPOINTS", text)
    with pytest.raises(
        ValueError, match=r"RAFTKV_ENDPOINTS: .* is not an endpoint; expected http\(s\)://HOST:PORT"
    ):
        SyncClient()


def test_malformed_token_is_rejected_without_echoing_it(
    environment: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    environment.setenv("RAFTKV_TOKEN", "two words")
    with pytest.raises(ValueError, match="RAFTKV_TOKEN: these 9 characters are not a token"):
        Client()
    environment.setenv("RAFTKV_TOKEN_FILE", str(tmp_path / "none"))
    with pytest.raises(ValueError, match="none: cannot be read"):
        Client()


def test_a_key_without_its_certificate_is_rejected(environment: pytest.MonkeyPatch, tmp_path: Path) -> None:
    environment.setenv("RAFTKV_KEY_FILE", str(tmp_path / "key.pem"))
    with pytest.raises(ConfigError, match=r"key\.pem: it has no certificate file"):
        Client()


# --- imports -----------------------------------------------------------------------------------------------

ALLOWED_MODULES = {
    *("raftkv", "raftkv.errors", "raftkv.net.resolver", "raftkv.system.futures"),
    *("raftkv.system", "raftkv.system.clock", "raftkv.system.text_files", "raftkv.system.threads"),
    *("raftkv.net", "raftkv.net.tls", "raftkv.net.tls.contexts"),
}
# aiohttp with its required and optional dependencies, and msgspec.
LIBRARIES = {
    *(
        "aiohttp",
        "aiohappyeyeballs",
        "aiosignal",
        "attr",
        "frozenlist",
        "idna",
        "multidict",
        "propcache",
        "yarl",
    ),
    *("aiodns", "pycares", "brotli", "_brotli", "brotlicffi", "backports", "typing_extensions"),
    "msgspec",
}

LIST_MODULES_PROGRAM = """
import sys
before = set(sys.modules)  # what each start of this Python loads
from raftkv.client import Client, SyncClient
for name, module in list(sys.modules.items()):
    if name in before:
        continue
    if "-packages" in (getattr(module, "__file__", None) or "") or name.startswith("raftkv"):
        print(name)
"""


@pytest.mark.slow
def test_importing_the_client_loads_no_server_and_few_libraries() -> None:
    result = subprocess.run(
        [sys.executable, "-I", "-c", LIST_MODULES_PROGRAM], capture_output=True, text=True, check=True
    )
    loaded = set(result.stdout.split())
    own = {name for name in loaded if name.startswith("raftkv") and not name.startswith("raftkv.client")}
    assert own == ALLOWED_MODULES
    libraries = {name.split(".")[0] for name in loaded if not name.startswith("__editable__")} - {"raftkv"}
    assert libraries <= LIBRARIES
