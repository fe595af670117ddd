"""Writes keys with httpx, gRPC or curl. See test_restart_with_other_clients.py."""

import asyncio
import itertools
import os
import ssl
import sys
from pathlib import Path

import grpc
import httpx

from raftkv.api.etcd import messages_pb2 as etcd

AUTHORITY = Path(os.environ["SSL_CERT_FILE"])
CURL_KEYS = 50  # for each process, and so for each connection


def with_httpx(_urls):
    client = httpx.AsyncClient(http2=True, verify=ssl.create_default_context(cafile=AUTHORITY), timeout=30)

    async def put(url, key):
        try:
            response = await client.put(f"{url}/v1/kv/{key}", content=b"v")
        except (httpx.TransportError, OSError) as error:
            return {key: repr(error)}
        is_created = (response.http_version, response.status_code) == ("HTTP/2", 201)
        return {key: "created" if is_created else repr(response)}

    return put


def with_grpc(urls):
    trust = grpc.ssl_channel_credentials(AUTHORITY.read_bytes())
    channels = {url: grpc.aio.secure_channel(url.removeprefix("https://"), trust) for url in set(urls)}

    async def put(url, key):
        call = channels[url].unary_unary("/etcdserverpb.KV/Put", etcd.PutRequest.SerializeToString)
        try:
            await call(etcd.PutRequest(key=key.encode(), value=b"v"), timeout=30)
        except grpc.aio.AioRpcError as error:
            return {key: repr(error.details())}
        return {key: "created"}

    return put


def with_curl(_urls):
    async def put(url, key):
        options = ["-s", "--fail-early", "--cacert", AUTHORITY, "-XPUT", "-dv", "-o", os.devnull]
        options += ["-w", r"%{http_version} %{http_code} %{exitcode}\n", f"{url}/v1/kv/{key}-[1-{CURL_KEYS}]"]
        curl = await asyncio.create_subprocess_exec("curl", *options, stdout=asyncio.subprocess.PIPE)
        lines = (await curl.communicate())[0].decode().splitlines()
        return {f"{key}-{n}": "created" if line == "2 201 0" else line for n, line in enumerate(lines, 1)}

    return put


async def main(library, prefix, running, *urls):
    put = {"httpx": with_httpx, "grpc": with_grpc, "curl": with_curl}[library](urls)

    async def write(writer, url):
        for count in itertools.takewhile(lambda _: Path(running).exists(), itertools.count()):
            for key, outcome in (await put(url, f"{prefix}{writer}/{count}")).items():
                print(key, outcome, flush=True)
                if outcome != "created":
                    await asyncio.sleep(0.2)

    await asyncio.gather(*itertools.starmap(write, enumerate(urls)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
