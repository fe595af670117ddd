"""Generates docs/images/top.svg: `raftkv top` on a new three-node cluster under the benchmark's load.

.venv/bin/python -m tests.documentation.picture_top [FILE]
"""

from __future__ import annotations

import asyncio
import io
import os
import re
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from rich.console import Console

from cluster.commands.diagnosis.top import render
from cluster.diagnosis.activity import Sampler
from cluster.local import find_base_port
from loadtest.bench.cases import Requests
from loadtest.bench.load import Generator
from loadtest.bench.programs import go_program
from raftkv.client import Client
from tests.support.local_cluster import LocalCluster

ROOT = Path(__file__).resolve().parents[2]
OUTPUT = ROOT / "docs" / "images" / "top.svg"
COLUMNS = 104
SAMPLES = 20
SECONDS = SAMPLES + 4
WRITES = Requests("put", 64, ())
READS = Requests("get", 16, ())


def send_load(url: str, case: Requests) -> None:
    with closing(Generator.for_requests(case, "http", [url.removeprefix("http://")])) as generator:
        generator.run(SECONDS)


async def render_svg(cluster: LocalCluster) -> str:
    leader = cluster.wait_leader()
    cases = [(cluster.api_url(name), WRITES if name == leader else READS) for name in cluster.names]
    loads = asyncio.gather(*(asyncio.to_thread(send_load, url, case) for url, case in cases))
    async with Client(cluster.api_urls()) as client:
        watch = Sampler(client, 2.0)
        await watch.sample()
        for _ in range(SAMPLES):
            await asyncio.sleep(1)
            now = await watch.sample()
    await loads
    console = Console(record=True, width=COLUMNS, file=io.StringIO(), force_terminal=True)
    console.print(render(now, watch.history))
    return self_contained(console.export_svg(title="raftkv top", unique_id="raftkv-top"))


def self_contained(svg: str) -> str:
    """Removes the web fonts that rich links to, since any monospaced font will do."""
    svg = re.sub(r"@font-face\s*{.*?}\s*", "", svg, flags=re.DOTALL)
    svg = svg.replace("Fira Code, monospace", "ui-monospace, Menlo, 'DejaVu Sans Mono', monospace")
    return "\n".join(line.rstrip() for line in svg.splitlines()) + "\n"


def main() -> None:
    path = Path(sys.argv[1]) if len(sys.argv) > 1 else OUTPUT
    go_program("load")  # The first samples must not wait for its build.
    os.environ["COLUMNS"] = str(COLUMNS)
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(Path(directory), base_port=find_base_port()) as cluster,
    ):
        cluster.start_all()
        cluster.wait_ready()
        svg = asyncio.run(render_svg(cluster))
        cluster.stop_all()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(svg)
    print(f"drawn: {path}")


if __name__ == "__main__":
    main()
