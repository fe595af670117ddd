"""Kubernetes' own control plane on loopback: API server, controllers and scheduler."""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Self

import aiohttp
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from cluster.certificate_authority import Authority
from cluster.local import find_base_port
from cluster.private_files import write_private
from raftkv.client import tls_context
from tests.kubernetes import missing, program

MISSING = missing("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")

ADMIN = "admin-of-this-test"
READY_S = 240.0
REQUEST_S = 60.0


class ControlPlane:
    """A control plane whose store is at the `etcd` addresses.

    `tls` is a directory with the store's client credentials: ca.pem, client.pem and client.key.
    """

    def __init__(self, directory: Path, etcd: Sequence[str], tls: Path | None = None) -> None:
        directory.mkdir()
        self._directory = directory
        self._store = [f"--etcd-servers={','.join(etcd)}"]
        if tls is not None:
            files = {"cafile": "ca.pem", "certfile": "client.pem", "keyfile": "client.key"}
            self._store += (f"--etcd-{flag}={tls / name}" for flag, name in files.items())
        self._commands: dict[str, list[str]] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._port = find_base_port()
        self.url = f"https://127.0.0.1:{self._port}"
        self.admin = directory / "admin.json"  # the administrator's kubeconfig
        self._session: aiohttp.ClientSession

    async def __aenter__(self) -> Self:
        try:
            self._configure()
            self._keeping = asyncio.create_task(self._keep_running())
            connector = aiohttp.TCPConnector(limit=0, ssl=tls_context(self._directory / "ca.pem"))
            self._session = aiohttp.ClientSession(
                self.url, headers={"Authorization": f"Bearer {ADMIN}"}, connector=connector
            )
            async with asyncio.timeout(READY_S):
                while not await self._is_ready():  # noqa: ASYNC110  # there is no event to wait on
                    await asyncio.sleep(0.2)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._keeping.cancel()
        if hasattr(self, "_session"):
            await self._session.close()
        for process in self._running.values():
            process.kill()
            process.wait()

    # --- requests -----------------------------------------------------------------------------------

    async def request(self, method: str, path: str, body: Any = None, kind: str = "application/json") -> Any:
        """Returns the response body. Retries if the API server reports that its store did not respond."""
        async with asyncio.timeout(REQUEST_S):
            while True:
                data = None if body is None else json.dumps(body)
                async with self._session.request(
                    method, path, data=data, headers={"Content-Type": kind}
                ) as response:
                    if response.status < 500 and response.status != 429:
                        return await response.json()
                await asyncio.sleep(0.1)

    async def pages(self, path: str, size: int) -> AsyncIterator[list[Any]]:
        """Yields the objects at `path` in pages of `size`."""
        token = ""
        while True:
            page = await self.request("GET", f"{path}?limit={size}&continue={token}")
            assert page["kind"].endswith("List"), page
            yield page["items"]
            token = page["metadata"].get("continue", "")
            if not token:
                return

    async def watch(self, path: str, revision: str) -> AsyncIterator[Any]:
        """Yields every change after `revision`, and resumes after a disconnect."""
        while True:
            url = f"{path}?watch=1&allowWatchBookmarks=true&resourceVersion={revision}"
            with contextlib.suppress(aiohttp.ClientError):
                async with self._session.get(url, timeout=aiohttp.ClientTimeout(total=None)) as response:
                    while line := await response.content.readline():
                        event = json.loads(line)
                        assert event["type"] != "ERROR", event
                        revision = event["object"]["metadata"]["resourceVersion"]
                        if event["type"] != "BOOKMARK":
                            yield event

    async def _is_ready(self) -> bool:
        with contextlib.suppress(aiohttp.ClientError):
            async with self._session.get("/readyz") as response:
                if response.status == 200:
                    return (
                        await self.request("GET", "/api/v1/namespaces/default/serviceaccounts/default")
                    ).get("kind") == "ServiceAccount"
        return False

    # --- startup ------------------------------------------------------------------------------------

    async def _keep_running(self) -> None:
        """Restarts programs that exit, as a kubelet does. Controllers exit if they can't renew their
        lease."""
        while True:
            for name, args in self._commands.items():
                if name not in self._running or self._running[name].poll() is not None:
                    with (self._directory / f"{name}.log").open("ab") as log:
                        # Blocking briefly is fine in a test.
                        self._running[name] = subprocess.Popen(  # noqa: ASYNC220
                            args, cwd=self._directory, stdout=log, stderr=subprocess.STDOUT
                        )
            await asyncio.sleep(1.0)

    def _configure(self) -> None:
        """Writes the programs' configuration files and builds their command lines."""
        write = self._directory
        authority = Authority.generate()
        certificate, key = authority.node("kube-apiserver").write(write, "api")
        write_private(write / "ca.pem", authority.pair.certificate)
        write_private(write / "tokens.csv", f"{ADMIN},admin,admin,system:masters\n".encode())
        accounts = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        private = (
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        write_private(write / "accounts.pem", accounts.private_bytes(*private))
        self._add(
            "kube-apiserver",
            *self._store,
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={self._port}",
            "--service-cluster-ip-range=10.96.0.0/16",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={write / 'tokens.csv'}",
            "--authorization-mode=RBAC",
            "--kubelet-preferred-address-types=InternalIP",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={write / 'accounts.pem'}",
            f"--service-account-signing-key-file={write / 'accounts.pem'}",
        )
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "it",
            "clusters": [
                {
                    "name": "it",
                    "cluster": {"server": self.url, "certificate-authority": str(write / "ca.pem")},
                }
            ],
            "users": [{"name": "it", "user": {"token": ADMIN}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
        }
        write_private(self.admin, json.dumps(config).encode())
        for name, port, extra_args in (
            ("kube-controller-manager", 10, [f"--service-account-private-key-file={write / 'accounts.pem'}"]),
            ("kube-scheduler", 20, []),
        ):
            self._add(
                name,
                f"--kubeconfig={self.admin}",
                f"--authentication-kubeconfig={self.admin}",
                f"--authorization-kubeconfig={self.admin}",
                "--bind-address=127.0.0.1",
                f"--secure-port={self._port + port}",
                "--kube-api-qps=1000",
                "--kube-api-burst=1000",
                *extra_args,
            )

    def _add(self, name: str, *args: str) -> None:
        self._commands[name] = [program(name), *args]
