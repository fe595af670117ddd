"""Makes a forked process release an embedded node's files and sockets.

The child has none of the node's threads, but a copy of each file descriptor. As long as a worker of a process
pool lived, the journal would stay locked, and the ports would accept connections that nobody answers.

The descriptors are recognized by what they refer to, because the event loop opens most of them. Each is
replaced with /dev/null rather than closed, since objects in the child may still close its number.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import stat
from contextlib import suppress
from pathlib import Path

from raftkv.config.load import Config
from raftkv.embedded.loop import listeners_of
from raftkv.net.resolver import is_numeric
from raftkv.node.peers.identity import DATA_DIRECTORIES


def release_descriptors(config: Config) -> None:
    """Runs in the child. Releases the node's data files, listeners and accepted connections. Its outgoing
    connections stay open, because their local addresses don't identify them."""
    files = _files_of(config.data_dir)
    addresses = listeners_of(config)
    null = os.open(os.devnull, os.O_RDWR)
    try:
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):  # such as the descriptor of the listing itself
                status = os.fstat(descriptor)
                is_own_file = (status.st_dev, status.st_ino) in files
                is_own_socket = stat.S_ISSOCK(status.st_mode) and _is_at(descriptor, addresses)
                if is_own_file or is_own_socket:
                    os.dup2(null, descriptor, inheritable=False)
    finally:
        os.close(null)


def _files_of(data_dir: Path) -> set[tuple[int, int]]:
    """Returns the device and inode of the node's directories, and of the files in them. A child that kept
    such a file open would keep its space in use after the node has deleted it."""
    files = set()
    for directory in (data_dir / name for name in DATA_DIRECTORIES):
        for path in (directory, *directory.glob("*")):
            with suppress(OSError):  # the node may delete it at any time
                status = path.stat()
                files.add((status.st_dev, status.st_ino))
    return files


def _is_at(descriptor: int, addresses: list[tuple[str, int]]) -> bool:
    """Returns whether this is a listener at one of the addresses, or a connection that one has accepted."""
    # A node has no blocking sockets. `socket.socket` might make one non-blocking, for the parent too.
    if os.get_blocking(descriptor):
        return False
    opened = socket.socket(fileno=descriptor)
    try:
        if opened.family not in (socket.AF_INET, socket.AF_INET6) or opened.type != socket.SOCK_STREAM:
            return False
        own_host, own_port = opened.getsockname()[:2]
    finally:
        opened.detach()
    return any(port == own_port and _may_be(host, own_host) for host, port in addresses)


def _may_be(host: str, own_host: str) -> bool:
    """Returns whether a socket at `own_host` may belong to a listener that was configured with `host`."""
    if not is_numeric(host):  # a name can't be resolved here
        return True
    address = ipaddress.ip_address(host)
    return address.is_unspecified or address == ipaddress.ip_address(own_host)
