"""Finds free ports for local nodes, and identifies the process that holds a port."""

from __future__ import annotations

import contextlib
import random
import socket
from pathlib import Path

PORTS_PER_NODE = 10  # the API and raft ports, and spare ones for later


def find_base_port(nodes: int = 3) -> int:
    """Returns a base port with free ports for all nodes, below the ranges of ceph-dev.sh and the kernel. The
    ports are reserved against other callers until this process exits, so a node can be restarted."""
    numbers = random.SystemRandom()
    for _ in range(200):
        base = numbers.randrange(10_000, 26_000, PORTS_PER_NODE)
        if all(port_is_free("127.0.0.1", port) for port in ports_of(base, nodes)) and _reserve(base, nodes):
            return base
    raise OSError(f"found no {nodes} pairs of free ports between 10000 and 26000")


def _reserve(base_port: int, nodes: int) -> bool:
    """Reserves the ports by binding each node's last spare port until this process exits."""
    with contextlib.ExitStack() as stack:
        spare = [stack.enter_context(socket.socket()) for _ in range(nodes)]
        for number, port in enumerate(spare, start=1):
            try:
                port.bind(("127.0.0.1", base_port + PORTS_PER_NODE * number - 1))
            except OSError:
                return False
        for port in spare:
            port.detach()
    return True


def ports_of(base_port: int, nodes: int) -> list[int]:
    return [base_port + PORTS_PER_NODE * number + offset for number in range(nodes) for offset in (0, 1)]


def port_is_free(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def port_owner(port: int) -> tuple[int, str] | None:
    """Returns the pid and command line of the process that listens on the TCP port, if /proc shows it."""
    inodes = _listening_inodes(port)
    for directory in Path("/proc").glob("[0-9]*/fd") if inodes else ():
        with contextlib.suppress(OSError):
            for link in directory.iterdir():
                with contextlib.suppress(OSError):
                    if link.readlink().name in inodes:
                        command = (directory.parent / "cmdline").read_bytes().replace(b"\0", b" ")
                        return int(directory.parent.name), command.decode(errors="replace").strip()
    return None


def _listening_inodes(port: int) -> set[str]:
    """Returns the sockets that listen on `port`, in the form of /proc/PID/fd links."""
    listening = "0A"
    inodes: set[str] = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(OSError):
            for line in Path(table).read_text().splitlines()[1:]:
                columns = line.split()
                if columns[3] == listening and int(columns[1].rpartition(":")[2], 16) == port:
                    inodes.add(f"socket:[{columns[9]}]")
    return inodes
