"""A dict behind `aiohttp.web.Server`, the framework's low-level server, which has no router or middleware.

python -m loadtest.bench.aiohttp_server HOST PORT
"""

import asyncio
import sys

import uvloop
from aiohttp import web

values: dict[str, bytes] = {}


async def handle(request: web.BaseRequest) -> web.Response:
    if request.method == "GET":
        return web.Response(body=values[request.path])
    values[request.path] = await request.read()
    return web.Response()


async def serve(host: str, port: int) -> None:
    server = await asyncio.get_running_loop().create_server(web.Server(handle, access_log=None), host, port)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(sys.argv[1], int(sys.argv[2])))
