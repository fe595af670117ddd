"""A real etcd, and a client that works with both etcd and raftkv."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import grpc.aio
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from cluster.local import PORTS_PER_NODE, find_base_port
from raftkv.api.etcd.messages_pb2 import WatchRequest
from raftkv.api.etcd.methods import AUTH, methods
from tests.support.waiting import HANG_S

ETCD = shutil.which("etcd")
AUTH_METHODS = {method.name: method for method in methods() if method.service == AUTH}


class Caller:
    """Calls methods over gRPC by their paths, with the token as etcd's clients send it."""

    def __init__(
        self, port: int, token: str | None = None, tls: grpc.ChannelCredentials | None = None
    ) -> None:
        """`tls` applies only to gRPC."""
        self._address = f"127.0.0.1:{port}"
        self._channel = (
            grpc.aio.insecure_channel(self._address)
            if tls is None
            else grpc.aio.secure_channel(self._address, tls)
        )
        self._session = aiohttp.ClientSession(headers=None if token is None else {"Authorization": token})
        self._metadata = () if token is None else (("token", token),)

    def use(self, token: str | None) -> None:
        """Sends this token with gRPC calls from now on."""
        self._metadata = () if token is None else (("token", token),)

    def require_leader(self) -> None:
        """Acts like the Go client's `WithRequireLeader` from now on."""
        self._metadata += (("hasleader", "true"),)

    async def auth(self, method: str, **fields: Any) -> Any:
        """Calls a method of the Auth service, as `call` does."""
        spec = AUTH_METHODS[method]
        return await self.call(spec.path, spec.request(**fields), spec.response)

    async def call(
        self, path: str, request: Message, response_type: type[Message], *, timeout_s: float = 20.0
    ) -> Any:
        """Returns the response, or `(code, message)` for an error."""
        call = self._channel.unary_unary(
            path,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        try:
            return await call(request, timeout=timeout_s, metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            return error.code().value[0], error.details()

    async def call_streamed(self, path: str, request: Message, response_type: type[Message]) -> Any:
        """Returns the list of all responses, or `(code, message)` for an error. `call` would read only the
        first, and then wait until its deadline for a status that comes after the last."""
        call = self._channel.unary_stream(
            path,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        try:
            return [response async for response in call(request, timeout=HANG_S, metadata=self._metadata)]
        except grpc.aio.AioRpcError as error:
            return error.code().value[0], error.details()

    async def call_json(self, path: str, request: Message) -> dict[str, Any]:
        """Returns the gateway's first response without cluster-specific fields."""
        body = json.dumps(MessageToDict(request, preserving_proto_field_name=True))
        async with self._session.post(f"http://{self._address}{path}", data=body) as http_response:
            response: dict[str, Any] = json.loads((await http_response.read()).splitlines()[0])
        result = response.get("result", response)  # streams wrap it in "result"
        for name in ("cluster_id", "member_id", "raft_term"):
            result.get("header", {}).pop(name, None)
        for name in ("leases", "keys"):
            response.get(name, []).sort(key=str)
        if "grantedTTL" in response:
            del response["TTL"]  # the remaining time varies
        return response

    async def first(self, path: str, request: Message, response_type: type[Message]) -> Any:
        """Returns the first message of a stream, or `(code, message)` for an error."""
        call = self.stream(path, type(request), response_type)
        try:
            async with asyncio.timeout(20):
                await call.write(request)
                if not isinstance(request, WatchRequest):
                    await call.done_writing()
                return await call.read()
        except grpc.aio.AioRpcError as error:
            return error.code().value[0], error.details()
        finally:
            call.cancel()

    async def first_json(self, path: str, request: Message) -> str:
        """Returns the first line of a streaming response."""
        body = json.dumps(MessageToDict(request, preserving_proto_field_name=True))
        async with (
            asyncio.timeout(20),
            self._session.post(f"http://{self._address}{path}", data=body) as http_response,
        ):
            return (await http_response.content.readline()).decode()

    def stream(self, path: str, request: type[Message], response_type: type[Message]) -> Any:
        call = self._channel.stream_stream(
            path, request_serializer=request.SerializeToString, response_deserializer=response_type.FromString
        )
        return call(metadata=self._metadata)

    async def close(self) -> None:
        await self._channel.close()
        await self._session.close()


@asynccontextmanager
async def real_etcd(folder: Path, program: str | None = ETCD, *options: str) -> AsyncIterator[int]:
    """Runs one etcd on loopback, with its data in `folder / "etcd"`, and yields its port."""
    assert program is not None
    async with etcd_cluster(folder, program, ["etcd"], *options) as members:
        yield next(iter(members))


@asynccontextmanager
async def etcd_cluster(
    folder: Path, program: str, names: list[str], *options: str
) -> AsyncIterator[dict[int, asyncio.subprocess.Process]]:
    """Runs an etcd cluster on loopback, and yields its processes by client port."""
    base = find_base_port(len(names))
    ports = {name: base + number * PORTS_PER_NODE for number, name in enumerate(names)}
    peers = ",".join(f"{name}=http://127.0.0.1:{port + 1}" for name, port in ports.items())
    members = {}
    try:
        for name, port in ports.items():
            url, peer_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{port + 1}"
            with (folder / f"{name}.log").open("wb") as log:
                members[port] = await asyncio.create_subprocess_exec(
                    *(program, "--name", name, "--data-dir", str(folder / name)),
                    *("--listen-client-urls", url, "--advertise-client-urls", url),
                    *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
                    *("--initial-cluster", peers, "--unsafe-no-fsync", "--bcrypt-cost=4", *options),
                    stdout=log,
                    stderr=log,
                )
        for port, process in members.items():
            await _wait_until_serving(port, process)
        yield members
    finally:
        for process in members.values():
            if process.returncode is None:
                process.kill()
            await process.wait()


async def _wait_until_serving(port: int, process: asyncio.subprocess.Process) -> None:
    async with asyncio.timeout(60):
        while True:
            assert process.returncode is None, "etcd exited: see its log"
            reader = writer = None
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"GET /health HTTP/1.1\r\nHost: etcd\r\nConnection: close\r\n\r\n")
                if b'"true"' in await reader.read():
                    return
            except OSError:
                pass
            finally:
                if writer is not None:
                    writer.close()
            await asyncio.sleep(0.1)
