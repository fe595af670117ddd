"""Settings for embedded nodes on free ports that stay the same across restarts."""

from __future__ import annotations

from typing import Any

from cluster.local import find_base_port, ports_of

SECRET = "0123456789abcdef" * 2


def members(count: int) -> list[dict[str, Any]]:
    ports = ports_of(find_base_port(count), count)
    addresses = {
        f"n{number + 1}": (f"127.0.0.1:{ports[2 * number]}", f"127.0.0.1:{ports[2 * number + 1]}")
        for number in range(count)
    }
    member = [f"{name}={raft},http://{api}" for name, (api, raft) in addresses.items()]
    return [
        {"name": name, "api": api, "raft": raft, "member": member, "secret": SECRET}
        for name, (api, raft) in addresses.items()
    ]


def single_node() -> dict[str, Any]:
    return members(1)[0]
