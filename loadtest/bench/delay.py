"""A TCP proxy on loopback that delays each direction. Unlike netem, it needs no privileges.

python -m loadtest.bench.delay SECONDS PORT:TARGET_PORT...
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from functools import partial

HOST = "127.0.0.1"
READ_BYTES = 1 << 20


async def serve(delay_s: float, port: int, target: int) -> asyncio.Server:
    return await asyncio.start_server(partial(_connect, delay_s, target), HOST, port)


async def _connect(
    delay_s: float, target: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    try:
        target_reader, target_writer = await asyncio.open_connection(HOST, target)
    except OSError:
        writer.close()
        return
    await asyncio.gather(_forward(delay_s, reader, target_writer), _forward(delay_s, target_reader, writer))


async def _forward(delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Keeps reading while earlier bytes wait, so that the delay does not limit the bandwidth."""
    clock = asyncio.get_running_loop().time
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def receive() -> None:
        with suppress(OSError):
            while data := await reader.read(READ_BYTES):
                in_flight.put_nowait((clock() + delay_s, data))
        in_flight.put_nowait((clock() + delay_s, b""))

    async def deliver() -> None:
        while not writer.is_closing():
            due, data = await in_flight.get()
            await asyncio.sleep(due - clock())
            if data:
                writer.write(data)
            else:
                writer.close()

    await asyncio.gather(receive(), deliver())


async def main(delay_s: str, *routes: str) -> None:
    servers = [await serve(float(delay_s), *map(int, route.split(":"))) for route in routes]
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
