"""`doctor` and the alerts divide the available memory by the limit, so both must mean the same limit."""

from pathlib import Path
from urllib.parse import urlsplit

from raftkv.embedded import Node
from tests.contract.plain import Http


async def test_the_limit_in_the_metrics_is_the_nodes_own(tmp_path: Path) -> None:
    async with Node(data_dir=tmp_path, memory_bytes_max="1GiB") as node:
        lines = (await Http("127.0.0.1", urlsplit(node.url).port)("GET", "/metrics")).body.splitlines()
    (limit,) = (line.split()[1] for line in lines if line.startswith(b"raftkv_memory_limit_bytes"))
    assert float(limit) == 1 << 30
