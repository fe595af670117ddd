"""An aiohttp application that is also one member of a three-node cluster. Usage: python app.py a|b|c"""

import asyncio
import contextlib
import sys

from aiohttp import web

from raftkv.client import ClientError
from raftkv.embedded import Node
from raftkv.objects import ReplCounter, Replica

PORTS = {"a": 8400, "b": 8410, "c": 8420}
name, port = sys.argv[1], PORTS[sys.argv[1]]
members = [f"{each}=127.0.0.1:{at + 1},http://127.0.0.1:{at}" for each, at in PORTS.items()]
node = Node(
    name=name,
    data_dir=f"data/{name}",
    member=members,
    secret_file="secret",
    api=f"127.0.0.1:{port}",
    raft=f"127.0.0.1:{port + 1}",
)
visits = ReplCounter()


async def campaign():
    while True:
        with contextlib.suppress(ClientError):
            async with node.client.election("leader", name):
                await asyncio.Future()  # do the leader's work here


async def lifespan(app):
    async with node:
        await node.ready
        async with Replica(node.client, "app", {"visits": visits}):
            task = asyncio.create_task(campaign())
            yield
            task.cancel()
            await asyncio.wait([task])


async def visit(request):
    return web.json_response({"visits": await visits.inc(), "leader": await node.client.leader_of("leader")})


app = web.Application()
app.cleanup_ctx.append(lifespan)
app.router.add_get("/", visit)
web.run_app(app, host="127.0.0.1", port=port + 2)
